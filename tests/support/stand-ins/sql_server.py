"""Plays SQL Server in tests: pysqlbridge, which speaks TDS and runs T-SQL, with application locks.

The lock rules are those that Microsoft documents for sp_getapplock, sp_releaseapplock,
APPLOCK_MODE and APPLOCK_TEST. Only the modes Shared and Exclusive exist.

The program logs its port, answers each line of its input with a line, and ends with its input.
"""

import argparse
import contextlib
import functools
import operator
import os
import re
import select
import socket
import socketserver
import struct
import sys
import threading
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field, is_dataclass
from pathlib import Path
from typing import Any

from pysqlbridge import catalog, certificate, predicate, sql
from pysqlbridge.tds import connection, token
from pysqlbridge.tds.login import Login7, deobfuscate_password
from pysqlbridge.tds.prelogin import Encryption
from pysqlbridge.tds.result import QueryError
from pysqlbridge.tds.tls import TlsError

# The databases, and their property Updateability.
DATABASES = {"tenure": "READ_WRITE", "other": "READ_WRITE", "secondary": "READ_ONLY"}
GRANTED, GRANTED_AFTER_WAIT, TIMED_OUT, DEADLOCK, INVALID = 0, 1, -1, -3, -999
MAX_NAME_UNITS = 255
MAX_FAILED_LOGINS = 10
SPANS_STATEMENTS = re.compile(r'begin|;\s*else|--|/\*|["\[]', re.IGNORECASE)
CALL = re.compile(
    r"\s*exec\s+(?:(@\w+)\s*=\s*)?(?:sys\.)?sp_(get|release)applock\s+(.*)",
    re.IGNORECASE | re.DOTALL,
)


class Attention(BaseException):
    """The client has cancelled its batch. The interpreter would catch an Exception."""


class Disconnected(BaseException):
    """The connection has ended during a batch."""


@dataclass(eq=False)
class Request:
    """One call of sp_getapplock. A lock that was granted twice has two."""

    session: "Session"
    owner: str
    mode: str
    wake: int | None = None


@dataclass(eq=False)
class Lock:
    granted: list[Request] = field(default_factory=list)
    queue: list[Request] = field(default_factory=list)

    def blockers(self, request: Request) -> list["Session"]:
        """A request cannot overtake the queue, unless its session holds the lock."""
        ahead = self.queue
        if any(held.session is request.session for held in self.granted):
            ahead = []
        elif request in ahead:
            ahead = ahead[: ahead.index(request)]
        return [
            other.session
            for other in self.granted + ahead
            if other.session is not request.session
            and "exclusive" in (other.mode, request.mode)
        ]

    def grant(self, request: Request) -> None:
        self.granted.append(request)
        request.session.locks.add(self)

    def release(self, requests: list[Request]) -> None:
        self.granted = [held for held in self.granted if held not in requests]
        for request in list(self.queue):
            if not self.blockers(request):
                self.queue.remove(request)
                self.grant(request)
                assert request.wake is not None
                os.write(request.wake, b"!")


# Protects all locks and the set of sockets.
state = threading.Condition()
locks: defaultdict[tuple[str, bytes], Lock] = defaultdict(Lock)
sockets: set[socket.socket] = set()
# The status and the error number of the next calls of sp_getapplock, which then lock nothing.
faults: list[tuple[int, int]] = []
# The timeout of each call of sp_getapplock that has joined a queue.
waits: list[int] = []
# The only user and its password. The user of an access token is "token".
account = ["tenure", "secret"]
# How many logins of each user have failed in a row.
failures: defaultdict[str, int] = defaultdict(int)
current = threading.local()


def find_lock(database: str, name: str) -> Lock:
    return locks[database, name.encode("utf-16-le")[: 2 * MAX_NAME_UNITS]]


class NoTunnel:
    """Takes the place of TLS inside TDS."""

    def unwrap(self, data: bytes) -> bytes:
        return data


class Session(connection.Connection):
    def __init__(self, client: socket.socket) -> None:
        super().__init__(CERTIFICATE, query_handler=Interpreter().answer)
        self.client = client
        self.has_tunnel = not OPTIONS.no_tls and not OPTIONS.strict
        self.locks: set[Lock] = set()
        self.waits_for: tuple[Lock, Request] | None = None

    def _negotiate_encryption(self, requested: Encryption | None) -> Encryption:
        self.has_tunnel &= requested is not Encryption.NOT_SUPPORTED
        if self.has_tunnel:
            return super()._negotiate_encryption(requested)
        return Encryption.NOT_SUPPORTED

    def _step_prelogin(self, responses: list[bytes]) -> bool:
        is_done = super()._step_prelogin(responses)
        if is_done and not self.has_tunnel:
            self._tunnel = NoTunnel()  # type: ignore[assignment]
            self._state = connection.ConnectionState.EXPECT_LOGIN
        return is_done

    def _answer_sql_login(self, responses: list[bytes]) -> bool:
        login = self.login
        assert login is not None
        self._database = login.database or "tenure"
        self._state = connection.ConnectionState.FAILED
        user, password = login.user_name, deobfuscate_password(login.password)
        if current.access_token:
            user, password = "token", current.access_token
        if OPTIONS.refuse is not None:
            text = "The login is refused."
            self._send(responses, token.error_response(OPTIONS.refuse, text, server=""))
        elif failures[user] >= MAX_FAILED_LOGINS:
            text = "The account is locked out."
            self._send(responses, token.error_response(18486, text, server=""))
        elif [user, password] != account:
            failures[user] += 1
            text = f"Login failed for user '{login.user_name}'."
            self._send(responses, token.error_response(18456, text, server=""))
        elif self._database not in DATABASES:
            text = f'Cannot open database "{self._database}".'
            self._send(responses, token.error_response(4060, text, server=""))
        elif OPTIONS.redirect is not None:
            port = OPTIONS.redirect or self.client.getsockname()[1]
            self._send(responses, routing("localhost\\node", port) + token.done())
        else:
            failures[user] = 0
            self._finish_login(responses)
        return True

    def _step_query(self, responses: list[bytes]) -> bool:
        try:
            return super()._step_query(responses)
        except Attention:
            if OPTIONS.late_confirmation:
                self._send(responses, token.done(status=token.DoneStatus.ERROR))
            # The next step reads the signal and confirms it.
            return True

    def held(self, name: str, owner: str) -> list[Request]:
        granted = find_lock(self._database, name).granted
        return [one for one in granted if (one.session, one.owner) == (self, owner)]

    def applock_mode(self, name: str, owner: str) -> str:
        with state:
            modes = [held.mode for held in self.held(name, owner.lower())]
        return min(modes, default="").capitalize() or "NoLock"

    def applock_test(self, name: str, mode: str, owner: str) -> int:
        request = Request(self, owner.lower(), mode.lower())
        with state:
            return int(not find_lock(self._database, name).blockers(request))

    def get_applock(self, name: str, mode: str, owner: str, timeout_ms: int) -> int:
        if timeout_ms < -1:
            raise QueryError("Invalid time-out.", number=1227, carries_on=True)
        owners = ["session"] + ["transaction"] * self.is_in_transaction()
        if mode not in ("shared", "exclusive") or owner not in owners:
            return INVALID
        request = Request(self, owner, mode)
        with state:
            lock = find_lock(self._database, name)
            blockers = lock.blockers(request)
            if not blockers:
                lock.grant(request)
                return GRANTED
            if timeout_ms == 0:
                return TIMED_OUT
            if any(other.is_waiting_for(self) for other in blockers):
                return DEADLOCK
            woken, request.wake = os.pipe()
            lock.queue.append(request)
            waits.append(timeout_ms)
            self.waits_for = (lock, request)
        try:
            self.sleep(woken, timeout_ms)
        finally:
            with state:
                self.waits_for = None
                is_granted = request not in lock.queue
                if not is_granted:
                    lock.queue.remove(request)
                    lock.release([])
            os.close(woken)
            os.close(request.wake)
        return GRANTED_AFTER_WAIT if is_granted else TIMED_OUT

    def sleep(self, woken: int, timeout_ms: int) -> None:
        """Waits for a grant or the timeout, and watches the connection meanwhile."""
        poll = select.poll()
        poll.register(woken, select.POLLIN)
        poll.register(self.client, select.POLLIN)
        if not self._plaintext and not self._buffer:
            if self.client.fileno() not in dict(poll.poll(timeout_ms)):
                return
            with contextlib.suppress(OSError):
                self._buffer += self.client.recv(65536)
            if not self._buffer:
                raise Disconnected
        # During a batch, a client may send nothing else.
        raise Attention

    def is_waiting_for(self, other: "Session") -> bool:
        if self.waits_for is None or self.waits_for[1] not in self.waits_for[0].queue:
            return False
        lock, request = self.waits_for
        blockers = lock.blockers(request)
        return any(one is other or one.is_waiting_for(other) for one in blockers)

    def release_applock(self, name: str, owner: str) -> int:
        with state:
            held = self.held(name, owner)
            if not held:
                raise QueryError("The lock is not held.", number=1223, carries_on=True)
            lock = find_lock(self._database, name)
            lock.release(held[:1])
            if all(other.session is not self for other in lock.granted):
                self.locks.remove(lock)
        return 0

    def is_in_transaction(self) -> bool:
        return catalog._transactions(self._session).count > 0

    def release_all(self, *owners: str) -> None:
        with state:
            for lock in list(self.locks):
                own = [held for held in lock.granted if held.session is self]
                lock.release([held for held in own if held.owner in owners])


class Interpreter(catalog.Catalog):
    def _about(self, query: Any) -> dict[str, Any]:
        return {**super()._about(query), "database": current.session._database}

    def _statement(
        self, written: str, parameters: dict[str, Any], *rest: Any, **options: Any
    ) -> None:
        session, variables = current.session, parameters
        call = CALL.match(written)
        if not call:
            was_in_transaction = session.is_in_transaction()
            super()._statement(written, variables, *rest, **options)
            if was_in_transaction and not session.is_in_transaction():
                session.release_all("transaction")
            return
        parts = catalog._split_outside_quotes(call[3].rstrip("; \n"))
        values = {
            name.strip().lower(): catalog._evaluated(value, variables)
            for name, value in (part.split("=", 1) for part in parts)
        }
        name = values["@resource"]
        owner = values.get("@lockowner", "Transaction").lower()
        error = 0
        if call[2].lower() == "release":
            status = session.release_applock(name, owner)
        elif faults:
            status, error = faults.pop(0)
        else:
            mode, timeout_ms = values["@lockmode"], values.get("@locktimeout", -1)
            status = session.get_applock(name, mode.lower(), owner, timeout_ms)
        if call[1]:
            catalog._assign(variables, call[1], status)
        if error:
            raise QueryError("The call has failed.", number=error, carries_on=True)


def routing(host: str, port: int) -> bytes:
    """Returns the token ENVCHANGE that redirects a client."""
    target = struct.pack("<BHH", 0, port, len(host)) + host.encode("utf-16-le")
    body = struct.pack("<BH", 20, len(target)) + target + b"\0\0"
    return struct.pack("<BH", 0xE3, len(body)) + body


def parse_login(payload: bytes, parse: Callable[..., Login7] = Login7.parse) -> Login7:
    """Also reads the access token, if FEDAUTH is the first feature of LOGIN7."""
    current.access_token = None
    pointer, size = struct.unpack_from("<HH", payload, 56)
    if size:
        (at,) = struct.unpack_from("<I", payload, pointer)
        if payload[at] == 2:
            (size,) = struct.unpack_from("<I", payload, at + 6)
            current.access_token = payload[at + 10 :][:size].decode("utf-16-le")
    return parse(payload)


def in_parts(parse: Callable[[str], Any]) -> Callable[..., Any]:
    """Parses each statement once, although batches come in many lengths."""
    cached = functools.lru_cache(4096)(parse)

    def parse_batch(batch: str) -> Any:
        parts = re.split(r"(?<=;)(?=.)", batch)
        if SPANS_STATEMENTS.search(batch) or any(it.count("'") % 2 for it in parts):
            return cached(batch)
        return functools.reduce(operator.add, map(cached, parts))

    return parse_batch


def extend_interpreter() -> None:
    functions = {
        "APPLOCK_MODE": lambda _, *rest: current.session.applock_mode(*rest),
        "APPLOCK_TEST": lambda _, *rest: current.session.applock_test(*rest),
        "DATABASEPROPERTYEX": lambda database, _: DATABASES.get(database),
    }
    predicate.FUNCTIONS.update(functions)
    del predicate.CONTEXT_FUNCTIONS["DATABASEPROPERTYEX"]
    variables = catalog._connection_variables
    catalog._connection_variables = lambda session: {
        **variables(session),
        "@@SPID": current.session._spid,
    }
    # Parsing takes most of the time, and clients repeat their statements.
    catalog._statements = sql.statements = in_parts(sql.statements)
    catalog.malformed = in_parts(catalog.malformed)
    catalog.without_comments = in_parts(catalog.without_comments)
    for name in ("_lexed", "select_assignments", "end_of_branch"):
        setattr(sql, name, functools.lru_cache(4096)(getattr(sql, name)))
    for name in (
        *("parse_select", "parse_expression", "parse_predicate", "declarations"),
        *("select_assignments", "malformed", "loose_exits", "without_comments"),
        *("end_of_branch", "_statement_start", "_statements", "_block"),
        "_split_outside_quotes",
    ):
        setattr(catalog, name, functools.lru_cache(4096)(getattr(catalog, name)))
    search, found = predicate._all_of, {}

    def search_once(node: object, kind: type) -> list[Any]:
        if not is_dataclass(node):
            return search(node, kind)
        # The entry keeps its node alive, so no other one gets that id.
        if (id(node), kind) not in found:
            found[id(node), kind] = (node, search(node, kind))
        return list(found[id(node), kind][1])

    predicate._all_of = search_once
    unbound = functools.lru_cache(4096)(catalog.unbound)
    catalog.unbound = lambda sql, known=(): unbound(sql, known=tuple(known))
    connection.server_context = functools.cache(certificate.server_context)
    Login7.parse = parse_login  # type: ignore[method-assign]
    if OPTIONS.ciphers:
        connection.server_context(CERTIFICATE).set_ciphers(OPTIONS.ciphers)
    if OPTIONS.babelfish:
        predicate.SERVER_PROPERTIES["BABELFISH"] = 1


def play_server(client: socket.socket) -> None:
    session = current.session = Session(client)
    client.settimeout(OPTIONS.idle_timeout)
    try:
        while data := client.recv(65536):
            client.sendall(b"".join(session.receive(data)))
    finally:
        session.release_all("session", "transaction")


def relay(client: socket.socket) -> None:
    with socket.create_connection(tuple(OPTIONS.relay)) as server:
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while True:
            source = select.select([client, server], [], [])[0][0]
            if not (data := source.recv(65536)):
                return
            (server if source is client else client).sendall(data)


class Listener(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 1024

    def finish_request(self, client: Any, _: Any) -> None:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with state:
            sockets.add(client)
        try:
            if OPTIONS.strict:
                context = connection.server_context(CERTIFICATE)
                with context.wrap_socket(client.dup(), server_side=True) as inner:
                    play_server(inner)
            else:
                (relay if OPTIONS.relay else play_server)(client)
        except (OSError, Disconnected, TlsError):
            pass
        finally:
            with state:
                sockets.remove(client)
                state.notify_all()


def end_sessions() -> None:
    ended = set(sockets)
    for client in ended:
        with contextlib.suppress(OSError):
            client.shutdown(socket.SHUT_RDWR)
    state.wait_for(lambda: ended.isdisjoint(sockets))


def forget(name: str) -> None:
    lock = find_lock("tenure", name)
    lock.release(lock.granted)


def fail(status_and_error: str) -> None:
    status, error = map(int, status_and_error.split())
    faults.append((status, error))


def set_login(user_and_password: str) -> None:
    account[:] = user_and_password.split()


COMMANDS: dict[str, Callable[[str], object]] = {
    "end": lambda _: end_sessions(),
    "forget": forget,
    "fail": fail,
    "login": set_login,
    "failures": lambda user: failures[user],
    "waits": lambda _: waits,
    "connections": lambda _: len(sockets),
}


def load_certificate(folder: Path) -> certificate.Certificate:
    chain, key = folder / "certificate.pem", folder / "key.pem"
    if not key.exists():
        new = certificate.self_signed("localhost")
        chain.write_bytes(new.cert_pem)
        key.write_bytes(new.key_pem)
    return certificate.load(chain, key)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("folder", type=Path, help="holds the certificate and its key")
    add("port", type=int, help="0 selects a free one")
    add("--host", default="127.0.0.1")
    add("--no-tls", action="store_true")
    add("--ciphers", help="offer only these, in the notation of OpenSSL")
    add("--babelfish", action="store_true", help="claim to be Babelfish")
    add("--late-confirmation", action="store_true", help="cancel with two messages")
    add("--strict", action="store_true", help="speak TDS 8.0, which begins with TLS")
    add("--idle-timeout", type=float, help="end sessions after these idle seconds")
    add("--redirect", type=int, help="send clients to this port, or with 0 back here")
    add("--refuse", type=int, help="answer each login with this error")
    add("--relay", nargs=2, help="only pass bytes to this host and port")
    return parser.parse_args()


if __name__ == "__main__":
    # On a busy machine, each switch between threads waits for a processor.
    sys.setswitchinterval(1)
    OPTIONS = parse_options()
    CERTIFICATE = load_certificate(OPTIONS.folder)
    extend_interpreter()
    listener = Listener((OPTIONS.host, OPTIONS.port), socketserver.BaseRequestHandler)
    threading.Thread(target=listener.serve_forever, daemon=True).start()
    print("listening on", listener.server_address[1], file=sys.stderr, flush=True)
    for line in sys.stdin:
        command, _, argument = line.rstrip("\n").partition(" ")
        with state:
            print(COMMANDS[command](argument), flush=True)
