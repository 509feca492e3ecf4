"""A stand-in for Oracle: the protocol server of seerdb, with DBMS_LOCK.

Usage: oracle.py PORT [CERTIFICATE KEY]

Logs its port. Then it answers each line of its input with one line, and ends
with its input. The commands are the methods of `Control`.

The lock rules are from the chapter on DBMS_LOCK in Oracle's "PL/SQL Packages and
Types Reference". Unlike on a real server, a block is atomic unless it waits.
"""

import errno
import functools
import itertools
import logging
import re
import socket
import ssl
import struct
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import seerdb.common.tns
import seerdb.server.service
import seerdb.server.session
from seerdb.server import BackendError, Capability, ColumnMeta, Result, Server, auth
from seerdb.server.backend import BindVar, SessionInfo

SUCCESS, TIMEOUT, DEADLOCK, PARAMETER_ERROR, OWNERSHIP, ILLEGAL_HANDLE = range(6)
MAXWAIT = 32767
MODES = {"nl": 1, "ss": 2, "sx": 3, "s": 4, "ssx": 5, "x": 6}
# For each mode, the modes that other sessions can hold at the same time.
COMPATIBLE = {
    1: {1, 2, 3, 4, 5, 6},
    2: {1, 2, 3, 4, 5},
    3: {1, 2, 3},
    4: {1, 2, 4},
    5: {1, 2},
    6: {1},
}
CONSTANTS = {"true": True, "false": False, "dbms_lock.maxwait": MAXWAIT} | {
    f"dbms_lock.{name}_mode": mode for name, mode in MODES.items()
}
OUT, IN = 16, 32
MAX_BIND_TYPE_BYTES = 64

Variables = dict[str, Any]
Code = Callable[["Session", Variables], Any]


@dataclass
class Request:
    """A session's request for a lock."""

    session: "Session"
    mode: int
    release_on_commit: bool


@dataclass
class Lock:
    """The holders of a lock, and its waiters in the order of their arrival."""

    holders: list[Request] = field(default_factory=list)
    queue: list[Request] = field(default_factory=list)

    def grant(self) -> None:
        while self.queue and all(
            holder.mode in COMPATIBLE[self.queue[0].mode] for holder in self.holders
        ):
            self.holders.append(self.queue.pop(0))
            self.holders[-1].session.woken.notify()

    def remove(self, session: "Session") -> None:
        self.holders = [it for it in self.holders if it.session is not session]
        self.queue = [it for it in self.queue if it.session is not session]
        self.grant()


mutex = threading.Lock()
# The table DBMS_LOCK_ALLOCATED of each database.
allocated: dict[tuple[str, str], int] = {}
locks: dict[int, Lock] = defaultdict(Lock)
sessions: set["Session"] = set()
lock_ids, session_ids = itertools.count(1073741824), itertools.count(1)
counts: dict[str, int] = defaultdict(int)
passwords = {"tenure": "secret"}
settings = {"database_role": "PRIMARY", "language": "AMERICAN_AMERICA.AL32UTF8"}
current = threading.local()


class Session:
    """The backend of one connection. Each service name is a database of its own."""

    capabilities = frozenset({Capability.TRANSACTIONS})

    def __init__(self) -> None:
        self.id = next(session_ids)
        self.socket: socket.socket = current.socket
        self.database = ""
        self.handles: dict[str, int] = {}
        self.held: dict[int, Request] = {}
        self.awaited: Lock | None = None
        self.woken = threading.Condition(mutex)
        with mutex:
            sessions.add(self)

    def authenticate(self, user: str) -> str | None:
        with mutex:
            counts["logins"] += 1
        return passwords.get(user.lower())

    def open_session(self, attributes: dict[str, str]) -> None:
        self.database = attributes.get("service_name", "FREE").upper()

    def session_info(self) -> SessionInfo:
        return SessionInfo(self.id, 1, "FREE", "FREE", None, self.database)

    def commit(self) -> None:
        with mutex:
            self.end_transaction()

    rollback = commit

    def close(self) -> None:
        with mutex:
            self.end()

    def execute(self, sql: str, binds: Sequence[BindVar] = ()) -> Result:
        with mutex:
            self.check_alive()
            if sql.startswith("select"):
                return self.select(sql)
            if "revoked" in settings:
                raise undeclared("SYS.DBMS_LOCK")
            block = compile_block(sql)
            variables = dict(zip(block.binds, (bind.value for bind in binds)))
            for statement in block.statements:
                statement(self, variables)
        return Result(
            out_binds=[variables[name] for name in block.binds],
            bind_directions=block.directions,
        )

    def select(self, sql: str) -> Result:
        context = settings | {"con_name": self.database}
        names = re.findall(r"sys_context\('USERENV', ?'(\w+)'\)", sql)
        columns = [ColumnMeta(name.encode(), 1, 256, 256) for name in names]
        return Result(columns, [tuple(context[name.lower()] for name in names)])

    def check_alive(self) -> None:
        if self not in sessions:
            raise BackendError("your session has been killed", ora_code=28)
        if "error" in settings:
            raise BackendError("no backend", ora_code=int(settings["error"]))

    def end(self) -> None:
        sessions.discard(self)
        if self.awaited:
            self.awaited.remove(self)
            self.woken.notify()
        for lock_id in list(self.held):
            self.unlock(lock_id)

    def end_transaction(self) -> None:
        for lock_id, request in list(self.held.items()):
            if request.release_on_commit:
                self.unlock(lock_id)

    def unlock(self, lock_id: int) -> None:
        del self.held[lock_id]
        locks[lock_id].remove(self)

    def waits_for(self, other: "Session", seen: set["Session"]) -> bool:
        holders = {it.session for it in self.awaited.holders} if self.awaited else set()
        return other in holders or any(
            holder.waits_for(other, seen | holders) for holder in holders - seen
        )

    def allocate_unique(self, lockname: str | None) -> str:
        handle = self.allocate_unique_autonomous(lockname)
        counts["commits"] += 1
        self.end_transaction()
        return handle

    def allocate_unique_autonomous(self, lockname: str | None) -> str:
        if not lockname:
            raise BackendError("cannot insert NULL", ora_code=1400)
        is_utf8 = settings["language"].endswith("UTF8")
        if len(lockname.encode() if is_utf8 else lockname) > 128:
            raise BackendError("value too large for column", ora_code=12899)
        counts["allocations"] += 1
        if (self.database, lockname) not in allocated:
            allocated[self.database, lockname] = next(lock_ids)
        lock_id = allocated[self.database, lockname]
        # A handle must not be passed to another session.
        handle = f"{lock_id}{self.id:013}"
        self.handles[handle] = lock_id
        return handle

    def request(
        self,
        lockhandle: str,
        lockmode: int = MODES["x"],
        timeout: int = MAXWAIT,
        release_on_commit: bool = False,
    ) -> int:
        counts["requests"] += 1
        if "request_status" in settings:
            return int(settings["request_status"])
        if lockmode not in COMPATIBLE or not 0 <= timeout <= MAXWAIT:
            return PARAMETER_ERROR
        if lockhandle not in self.handles:
            return ILLEGAL_HANDLE
        lock_id = self.handles[lockhandle]
        if lock_id in self.held:
            return OWNERSHIP
        lock, request = locks[lock_id], Request(self, lockmode, release_on_commit)
        lock.queue.append(request)
        lock.grant()
        self.awaited = lock
        is_deadlock = request in lock.queue and timeout and self.waits_for(self, set())
        if not is_deadlock:
            # The session does not read its socket meanwhile.
            limit = None if timeout == MAXWAIT else float(timeout)
            self.woken.wait_for(lambda: request not in lock.queue, limit)
        self.awaited = None
        self.check_alive()
        if request in lock.holders:
            self.held[lock_id] = request
            return SUCCESS
        lock.remove(self)
        return DEADLOCK if is_deadlock else TIMEOUT

    def release(self, lockhandle: str) -> int:
        if lockhandle not in self.handles:
            return ILLEGAL_HANDLE
        if self.handles[lockhandle] not in self.held:
            return OWNERSHIP
        self.unlock(self.handles[lockhandle])
        return SUCCESS

    def raise_application_error(self, number: int, message: str) -> None:
        raise BackendError(message, ora_code=-number)


def undeclared(name: str) -> BackendError:
    text = f"line 1, column 7:\nPLS-00201: identifier '{name}' must be declared"
    return BackendError(text, ora_code=6550)


class Block:
    """A PL/SQL block of assignments, calls and `if` statements."""

    def __init__(self, sql: str) -> None:
        parts = re.fullmatch(r"\s*(?:declare(.*?))?begin(.*)end;\s*", sql, re.DOTALL)
        if not parts:
            raise BackendError("PLS-00103: not a block", ora_code=6550)
        self.binds = list(dict.fromkeys(re.findall(r":\w+", sql)))
        self.names = {*self.binds, *re.findall(r"(\w+) [\w()]+;", parts[1] or "")}
        self.read: set[str] = set()
        self.written: set[str] = set()
        texts = " ".join(parts[2].split()).replace(" then ", " then;").split(";")
        self.statements = self.sequence(map(str.strip, texts), "")
        self.directions = tuple(
            OUT * (name in self.written) + IN * (name in self.read)
            for name in self.binds
        )

    def sequence(self, texts: Iterator[str], end: str) -> list[Code]:
        statements = []
        while (text := next(texts)) != end:
            statements.append(self.statement(text, texts))
        return statements

    def statement(self, text: str, rest: Iterator[str]) -> Code:
        if parts := re.fullmatch(r"if (\S+) (=|not in) \(?([\d, ]+)\)? then", text):
            value, body = self.expression(parts[1]), self.sequence(rest, "end if")
            numbers = [int(number) for number in parts[3].split(",")]

            def branch(session: Session, variables: Variables) -> None:
                if (value(session, variables) in numbers) == (parts[2] == "="):
                    for statement in body:
                        statement(session, variables)

            return branch
        # The second parameter of these procedures is their output.
        text = re.sub(r"(.*allocate_unique\w*\(\S+), (\S+)\)", r"\2 := \1)", text)
        target, _, source = text.rpartition(" := ")
        if target and target not in self.names:
            raise undeclared(target)
        self.written.add(target)
        value = self.expression(source)
        return lambda session, variables: variables.update(
            {target: value(session, variables)}
        )

    def expression(self, text: str) -> Code:
        text = text.removeprefix("sys.")
        if parts := re.fullmatch(r"(dbms_lock\.\w+|raise_\w+)\((.*)\)", text):
            function = getattr(Session, parts[1].removeprefix("dbms_lock."))
            pairs = [it.rpartition(" => ") for it in parts[2].split(", ")]
            unnamed = [self.expression(it) for name, _, it in pairs if not name]
            named = {name: self.expression(it) for name, _, it in pairs if name}
            return lambda session, variables: function(
                session,
                *(value(session, variables) for value in unnamed),
                **{name: value(session, variables) for name, value in named.items()},
            )
        if text in self.names:
            self.read.add(text)
            return lambda _, variables: variables[text]
        if re.fullmatch(r"-?\d+", text):
            return lambda *_: int(text)
        if re.fullmatch(r"'[^']*'", text):
            return lambda *_: text[1:-1]
        if text in CONSTANTS:
            return lambda *_: CONSTANTS[text]
        raise undeclared(text)


compile_block = functools.cache(Block)


class Control:
    """What a test can do to the server."""

    def set(self, setting: str) -> None:
        """Sets `NAME=VALUE`: see the uses of `settings`."""
        name, _, value = setting.partition("=")
        settings[name] = value

    def login(self, user_and_password: str) -> None:
        """Replaces the only account. seerdb locks it after ten failures in a row."""
        user, password = user_and_password.split()
        passwords.clear()
        passwords[user] = password

    def count(self, name: str) -> int:
        """Returns the number of sessions, of waiters, or an entry of `counts`."""
        waiters = sum(session.awaited is not None for session in sessions)
        return (counts | {"sessions": len(sessions), "waiters": waiters}).get(name, 0)

    def end_sessions(self, _: str) -> None:
        for session in sessions:
            with suppress(OSError):
                session.socket.shutdown(socket.SHUT_RDWR)
        for session in list(sessions):
            session.end()

    def unlock(self, name: str) -> None:
        """Takes a lock from its holder, whose session goes on."""
        for session in sessions:
            if (lock_id := allocated.get((session.database, name))) in session.held:
                session.unlock(lock_id)

    def delete_names(self, _: str) -> None:
        allocated.clear()


class Listener(Server):
    """Gives each session its socket."""

    def _serve(self, client: socket.socket, addr: tuple[str, int]) -> None:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        idle_limit = struct.pack("ll", int(settings.get("idle_seconds", "0")), 0)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, idle_limit)
        with client.dup() as current.socket:
            super()._serve(client, addr)


def listen(port: int, tls: ssl.SSLContext | None) -> Listener:
    """Listens on a port, which can still be in use for a while after a restart."""
    deadline = time.monotonic() + 90
    while True:
        try:
            return Listener(
                port=port, backend_factory=Session, field_version=24, ssl_context=tls
            )
        except OSError as error:
            if error.errno != errno.EADDRINUSE or time.monotonic() > deadline:
                raise
            time.sleep(0.02)


def speed_up_parsing() -> None:
    """Without this, a block for many locks takes much longer to read than to run."""
    # There are no tables, so no statement changes one.
    seerdb.server.session.is_reusable_dml = lambda SQL: False
    decode = functools.lru_cache(4096)(seerdb.common.tns._decode_oac_walk)

    def decode_bind_type(data: bytes) -> tuple[Any, ...]:
        *fields, rest = decode(data[:MAX_BIND_TYPE_BYTES])
        return (*fields, rest + data[MAX_BIND_TYPE_BYTES:])

    seerdb.common.tns._decode_oac_walk = decode_bind_type  # type: ignore[assignment]


def main(port: str, *certificate_and_key: str) -> None:
    logging.disable()
    # On a busy machine, each switch between threads waits for a processor.
    sys.setswitchinterval(1)
    speed_up_parsing()
    # The Rust driver knows only this password verifier.
    seerdb.server.session.make_challenge = functools.partial(
        auth.make_challenge, verifier_type=auth.VFR_12C_SHA2
    )
    # With the usual count, a login of an unoptimized client takes a long time.
    auth.PBKDF2_VGEN_COUNT = seerdb.common.tns.PBKDF2_VGEN_COUNT = 1
    seerdb.server.service._BACKLOG = 256
    tls = None
    if certificate_and_key:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(*certificate_and_key)
    listener = listen(int(port), tls)
    threading.Thread(target=listener.serve_forever, daemon=True).start()
    print("listening on", listener.port, file=sys.stderr, flush=True)
    for line in sys.stdin:
        command, _, argument = line.removesuffix("\n").partition(" ")
        with mutex:
            print(getattr(Control(), command)(argument), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
