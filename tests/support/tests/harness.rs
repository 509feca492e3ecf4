//! Tests of the harness itself. If its tools did nothing, other tests could pass for the wrong
//! reason.

use std::assert_matches;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use tenure_support::assert_in_time;
use tenure_support::free_address;
use tenure_support::servers::redis::fake::OtherProtocol;
use tenure_support::servers::redis::faults::{Busy, ServerFault, load_slowly, moved_away};
use tenure_support::{
    Client, Cut, Failure, Handshake, Hello, Model, Proxy, Reply, ScriptedReply, ScriptedServer,
    Server, ServerVersion, Side, eventually,
};

type Outcome = Result<(), Failure>;

const SOON: Duration = Duration::from_secs(20);
const MINUTE: Option<Duration> = Some(Duration::from_mins(1));

/// Runs a test on each selected kind of server, and adds the kind to any error.
fn on_each_server(test: impl Fn(ServerVersion) -> Outcome) -> Outcome {
    for kind in ServerVersion::selected() {
        test(kind).inspect_err(|_| println!("on {kind}"))?;
    }
    Ok(())
}

fn any_kind() -> ServerVersion {
    ServerVersion::selected()[0]
}

#[test]
fn started_server_has_the_requested_kind_and_version() -> Outcome {
    on_each_server(|kind| {
        let server = Server::start(kind, &[])?;
        let mut client = Client::connect(server.addr())?;
        let field = match kind.program() {
            "valkey-server" => "valkey_version",
            _ => "redis_version",
        };
        let version = client.info_field("server", field)?.unwrap_or_default();
        assert!(kind.accepts(&version), "{kind} is {version}");
        assert_eq!(version, server.version());
        assert_eq!(
            client.info_field("server", "tcp_port")?,
            Some(server.port().to_string())
        );
        Ok(())
    })
}

#[test]
fn each_server_kind_supports_the_expected_commands() -> Outcome {
    on_each_server(|kind| {
        let server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        client.set("k", "v", None)?;
        let renews = client.cmd(&["SET", "k", "v", "IFEQ", "v", "GET", "PX", "60000"])?;
        let delex = client.cmd(&["DELEX", "k", "IFEQ", "other"])?;
        let delifeq = client.cmd(&["DELIFEQ", "k", "other"])?;
        assert_eq!(
            renews == Reply::Bulk(b"v".to_vec()),
            kind != ServerVersion::Redis70
        );
        assert_eq!(delex == Reply::Int(0), kind == ServerVersion::Redis86);
        assert_eq!(delifeq == Reply::Int(0), kind == ServerVersion::Valkey91);
        Ok(())
    })
}

#[test]
fn frozen_server_replies_after_it_resumes() -> Outcome {
    on_each_server(|kind| {
        let server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        client.set("k", "v", Some(Duration::from_millis(150)))?;
        server.freeze(true);
        client.set_reply_timeout(Some(Duration::from_millis(200)))?;
        client.send(&["GET", "k"])?;
        assert!(client.receive().is_err(), "a frozen server answered");
        server.freeze(false);
        client.set_reply_timeout(Some(SOON))?;
        // The key expired while the server was frozen.
        assert_eq!(client.receive()?, Reply::Nil);
        Ok(())
    })
}

#[test]
fn data_survives_a_kill_only_if_requested() -> Outcome {
    on_each_server(|kind| {
        let mut server = Server::start_with_data(kind, &[])?;
        let port = server.port();
        server.client()?.set("k", "v", MINUTE)?;
        server.restart_with_data()?;
        let mut client = Client::connect(server.addr())?;
        assert_eq!(client.get("k")?.as_deref(), Some(&b"v"[..]));
        server.restart_empty()?;
        assert!(
            client.cmd(&["PING"]).is_err(),
            "the old connection still works"
        );
        assert_eq!(server.client()?.get("k")?, None);
        assert_eq!(server.port(), port);

        let mut server = Server::start(kind, &[])?;
        assert!(server.restart_with_data().is_err());
        server.kill();
        assert!(Client::connect(server.addr()).is_err());
        server.restart_empty()?;
        assert!(!server.client()?.exists("k")?);
        Ok(())
    })
}

#[test]
fn server_starts_on_the_requested_port_or_fails() -> Outcome {
    let port = free_address().port();
    let first = Server::start_on(port, any_kind(), &[])?;
    assert_eq!(first.port(), port);
    let second = Server::start_on(port, any_kind(), &[]);
    assert!(
        second
            .unwrap_err()
            .to_string()
            .contains("Address already in use")
    );
    Ok(())
}

#[test]
fn wrong_server_arguments_are_reported() {
    let error = Server::start(any_kind(), &["--no-such-option", "1"]).unwrap_err();
    assert!(error.to_string().contains("exit status"), "{error}");
}

#[test]
fn dropped_server_leaves_no_process_and_no_files() -> Outcome {
    let server = Server::start(any_kind(), &[])?;
    let (address, folder) = (server.addr(), server.folder().to_owned());
    // Frozen, so that only a kill can end it.
    server.freeze(true);
    drop(server);
    assert!(Client::connect(address).is_err());
    assert!(!folder.exists());
    Ok(())
}

/// The next test runs this one in a child process, and kills it. In a normal test run, it does
/// nothing.
#[test]
fn sacrifice() -> Outcome {
    if std::env::var_os("TENURE_SACRIFICE").is_some() {
        let server = Server::start(any_kind(), &[])?;
        println!("\nstarted {} {}", server.port(), server.folder().display());
        std::thread::sleep(Duration::from_mins(1));
    }
    Ok(())
}

#[test]
fn killed_test_leaves_no_server_and_no_files() -> Outcome {
    use std::io::BufRead as _;
    let mut test = Command::new(std::env::current_exe()?)
        .args(["--exact", "sacrifice", "--nocapture"])
        .env("TENURE_SACRIFICE", "1")
        .stdout(std::process::Stdio::piped())
        .spawn()?;
    let output = std::io::BufReader::new(test.stdout.take().ok_or("it is piped")?);
    let started = output
        .lines()
        .map_while(Result::ok)
        .find_map(|line| line.strip_prefix("started ").map(str::to_owned));
    let started = started.ok_or("the test did not start a server")?;
    let (port, folder) = started.split_once(' ').ok_or("incomplete line")?;
    let address = format!("127.0.0.1:{port}");
    assert!(Client::connect(&address).is_ok());
    test.kill()?;
    test.wait()?;
    assert_in_time!(
        eventually(SOON, || Client::connect(&address).is_err()),
        "the server is still running"
    );
    let folder = std::path::Path::new(folder);
    assert_in_time!(
        eventually(SOON, || !folder.exists()),
        "the folder still exists"
    );
    Ok(())
}

#[test]
fn monitor_sees_commands_including_those_of_scripts() -> Outcome {
    on_each_server(|kind| {
        let server = Server::start(kind, &[])?;
        let monitor = server.monitor()?;
        let mut client = server.client()?;
        client.set("mine", "a \"b\"\n", None)?;
        client.set("other", "v", None)?;
        client.ok(&["EVAL", "return redis.call('GET', KEYS[1])", "1", "mine"])?;
        assert_in_time!(monitor.wait_for(1, SOON, |seen| seen.from == "lua"));
        let seen = monitor.commands_with_key("mine");
        let names: Vec<String> = seen.iter().map(|seen| seen.name()).collect();
        assert_eq!(names, ["SET", "EVAL", "GET"]);
        assert_eq!(seen[0].arg(2), "a \"b\"\n");
        assert_eq!(client.calls("set")?, 2);
        Ok(())
    })
}

#[test]
fn server_faults_can_be_started_and_ended() -> Outcome {
    on_each_server(|kind| {
        let server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        client.set("k", "v", MINUTE)?;
        for (fault, word) in [
            (ServerFault::OutOfMemory, "OOM"),
            (ServerFault::ReadOnly, "READONLY"),
            (ServerFault::PrimaryDown, "MASTERDOWN"),
            (ServerFault::NoReplicas, "NOREPLICAS"),
        ] {
            fault.enter(&server)?;
            let reply = client.cmd(&["SET", "n", "v", "NX", "PX", "60000"])?;
            assert!(reply.is_error(word), "{kind} {fault:?}: {reply:?}");
            let renewed = client.cmd(&[
                "EVAL",
                "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('PEXPIRE', KEYS[1], 60000) end",
                "1",
                "k",
                "v",
            ])?;
            let works = renewed == Reply::Int(1);
            assert_eq!(
                works,
                fault == ServerFault::OutOfMemory,
                "{kind} {fault:?}: {renewed:?}"
            );
            fault.leave(&server)?;
            client.set("n", "v", None)?;
            client.del("n")?;
            assert!(client.exists("k")?, "{kind} {fault:?} lost the key");
        }
        Ok(())
    })
}

#[test]
fn a_busy_server_is_busy_until_the_script_is_killed() -> Outcome {
    on_each_server(|kind| {
        let server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        client.set("k", "v", MINUTE)?;
        let busy = Busy::start(&server)?;
        assert!(client.cmd(&["SET", "n", "v"])?.is_error("BUSY"));
        drop(busy);
        assert_in_time!(eventually(SOON, || client.exists("k").unwrap_or(false)));
        Ok(())
    })
}

#[test]
fn loading_server_returns_errors_until_its_keys_are_loaded() -> Outcome {
    on_each_server(|kind| {
        let mut server = Server::start(kind, &[])?;
        server.client()?.set("k", "v", None)?;
        load_slowly(&mut server, SOON)?;
        let mut client = Client::connect(server.addr())?;
        // Without the delay, the keys would be loaded within this time.
        std::thread::sleep(Duration::from_millis(300));
        assert!(client.cmd(&["SET", "n", "v"])?.is_error("LOADING"));
        // On a busy machine, each of the many delays takes much longer than it should.
        client.config_set("key-load-delay", "0")?;
        assert_in_time!(eventually(SOON, || client.exists("k").unwrap_or(false)));
        Ok(())
    })
}

#[test]
fn key_on_another_cluster_node_gives_a_moved_error() -> Outcome {
    on_each_server(|kind| {
        let server = moved_away(kind)?;
        let reply = server
            .client()?
            .cmd(&["SET", "k", "v", "NX", "PX", "1000"])?;
        assert!(reply.is_error("MOVED"), "{reply:?}");
        Ok(())
    })
}

#[test]
fn cluster_without_slots_gives_a_clusterdown_error() -> Outcome {
    on_each_server(|kind| {
        let server = Server::start(kind, &["--cluster-enabled", "yes"])?;
        let reply = server
            .client()?
            .cmd(&["SET", "k", "v", "NX", "PX", "1000"])?;
        assert!(reply.is_error("CLUSTERDOWN"), "{reply:?}");
        Ok(())
    })
}

#[test]
fn server_errors_depend_on_the_form_of_the_command() -> Outcome {
    on_each_server(|kind| {
        let server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        client.ok(&["RPUSH", "list", "x"])?;
        let with_get = client.cmd(&["SET", "list", "v", "NX", "GET", "PX", "1000"])?;
        assert!(with_get.is_error("WRONGTYPE"), "{with_get:?}");
        let without = client.cmd(&["SET", "list", "v", "NX", "PX", "1000"])?;
        assert_eq!(without, Reply::Nil);
        let in_script = client.cmd(&["EVAL", "return redis.call('GET', KEYS[1])", "1", "list"])?;
        println!("{kind}: a script's GET of a list: {in_script:?}");
        if kind != ServerVersion::Redis70 {
            let renewal = ["SET", "list", "v", "IFEQ", "v", "GET", "PX", "1000"];
            assert!(client.cmd(&renewal)?.is_error("WRONGTYPE"));
            client.set("k", "v", MINUTE)?;
            ServerFault::OutOfMemory.enter(&server)?;
            let renewal = ["SET", "k", "v", "IFEQ", "v", "GET", "PX", "60000"];
            assert!(client.cmd(&renewal)?.is_error("OOM"));
        }
        Ok(())
    })
}

#[test]
fn users_can_be_denied_keys_commands_and_hello() -> Outcome {
    on_each_server(|kind| {
        let server = Server::start(kind, &["--rename-command", "HELLO", ""])?;
        let mut admin = server.client()?;
        let refused = admin.cmd(&["HELLO", "3"])?;
        assert!(refused.is_error("ERR"), "{refused:?}");
        admin.ok(&["ACL", "SETUSER", "u", "on", ">p", "~a*", "+@all", "-get"])?;
        let mut user = Client::connect(server.addr())?;
        assert!(user.cmd(&["AUTH", "u", "wrong"])?.is_error("WRONGPASS"));
        user.ok(&["AUTH", "u", "p"])?;
        user.set("a", "v", None)?;
        assert!(user.cmd(&["SET", "b", "v"])?.is_error("NOPERM"));
        assert!(user.cmd(&["GET", "a"])?.is_error("NOPERM"));
        // Without the right to read a key, `SET .. GET` is refused; `-get` alone does not do that.
        admin.ok(&["ACL", "SETUSER", "w", "on", ">p", "%W~a*", "+@all"])?;
        user.ok(&["AUTH", "w", "p"])?;
        let reads = ["SET", "a2", "v", "NX", "GET", "PX", "1000"];
        assert!(user.cmd(&reads)?.is_error("NOPERM"));
        user.ok(&["SET", "a2", "v", "NX", "PX", "1000"])?;
        admin.ok(&["CONFIG", "SET", "requirepass", "secret"])?;
        let mut anonymous = Client::connect(server.addr())?;
        assert!(anonymous.cmd(&["GET", "a"])?.is_error("NOAUTH"));
        Ok(())
    })
}

fn proxied() -> Result<(Server, Proxy, Client), Failure> {
    let server = Server::start(any_kind(), &[])?;
    let proxy = Proxy::start(server.addr())?;
    let client = Client::connect(proxy.addr())?;
    Ok((server, proxy, client))
}

#[test]
fn proxy_forwards_and_counts_all_traffic() -> Outcome {
    let (_server, proxy, mut client) = proxied()?;
    client.set("k", &"x".repeat(300_000), None)?;
    assert_eq!(client.get("k")?.map(|value| value.len()), Some(300_000));
    let counts = proxy.counts();
    assert_eq!(counts.connections, 1);
    assert_eq!((counts.to_server.frames, counts.to_client.frames), (2, 2));
    assert_eq!(counts.to_server.received, counts.to_server.forwarded);
    assert!(counts.to_client.received > 300_000);
    assert_eq!(proxy.open(), 1);
    drop(client);
    assert_in_time!(eventually(SOON, || proxy.open() == 0));
    Ok(())
}

#[test]
fn proxy_delays_each_direction() -> Outcome {
    let (_server, proxy, mut client) = proxied()?;
    for side in [Side::ToServer, Side::ToClient] {
        proxy.delay(side, Duration::from_millis(60));
        let began = Instant::now();
        client.ok(&["PING"])?;
        let took = began.elapsed();
        assert!(took >= Duration::from_millis(60), "{side:?}: {took:?}");
        // If this delay stayed, the reply would time out.
        proxy.delay(side, Duration::from_hours(1));
        proxy.delay(side, Duration::ZERO);
        client.ok(&["PING"])?;
    }
    Ok(())
}

#[test]
fn proxy_holds_replies_back_until_released() -> Outcome {
    let (server, proxy, mut client) = proxied()?;
    proxy.hold(Side::ToClient);
    client.send(&["SET", "k", "v"])?;
    assert_in_time!(proxy.wait_for(SOON, |counts| counts.to_client.frames == 1));
    assert!(server.client()?.exists("k")?);
    assert_eq!(proxy.counts().to_client.forwarded, 0);
    proxy.release(Side::ToClient);
    assert_eq!(client.receive()?, Reply::Simple("OK".into()));
    Ok(())
}

#[test]
fn proxy_discards_traffic() -> Outcome {
    let (server, proxy, mut client) = proxied()?;
    proxy.black_hole(true);
    client.send(&["SET", "k", "v"])?;
    client.set_reply_timeout(Some(Duration::from_millis(100)))?;
    assert!(client.receive().is_err());
    assert_in_time!(proxy.wait_for(SOON, |counts| counts.to_server.frames == 1));
    proxy.black_hole(false);
    client.set_reply_timeout(Some(SOON))?;
    client.ok(&["PING"])?;
    assert!(!server.client()?.exists("k")?);
    Ok(())
}

#[test]
fn proxy_closes_connections_with_a_reset_or_a_fin() -> Outcome {
    let (_server, proxy, _) = proxied()?;
    for (how, expected) in [
        (Cut::Fin, None),
        (Cut::Reset, Some(std::io::ErrorKind::ConnectionReset)),
    ] {
        let mut stream = TcpStream::connect(proxy.addr())?;
        stream.write_all(b"PING\r\n")?;
        let mut pong = [0; 7];
        stream.read_exact(&mut pong)?;
        proxy.cut(how);
        let ended = match stream.read(&mut pong) {
            Ok(0) => None,
            Ok(more) => return Err(format!("{more} bytes more").into()),
            Err(error) => Some(error.kind()),
        };
        assert_eq!(ended, expected, "{how:?}");
    }
    assert_eq!(proxy.open(), 0);
    Ok(())
}

#[test]
fn proxy_forwards_byte_by_byte() -> Outcome {
    let (_server, proxy, mut client) = proxied()?;
    proxy.trickle(Side::ToServer, true);
    proxy.trickle(Side::ToClient, true);
    client.set("k", "value", None)?;
    assert_eq!(client.get("k")?.as_deref(), Some(&b"value"[..]));
    Ok(())
}

#[test]
fn proxy_refuses_connections_on_request_or_without_a_server() -> Outcome {
    let (mut server, proxy, _client) = proxied()?;
    let works = || Client::connect(proxy.addr()).and_then(|mut client| client.cmd(&["PING"]));
    works()?;
    proxy.refuse(true);
    assert!(works().is_err());
    proxy.refuse(false);
    works()?;
    server.kill();
    assert!(works().is_err());
    server.restart_empty()?;
    works()?;
    Ok(())
}

#[test]
fn scripted_server_follows_its_configured_handshake() -> Outcome {
    let greet = |handshake: Handshake, commands: &[&[&str]]| -> Result<Vec<Reply>, Failure> {
        let server = ScriptedServer::model(handshake, Model::new(ServerVersion::Redis70))?;
        let mut client = Client::connect(server.addr())?;
        let replies = commands.iter().map(|command| client.cmd(command));
        let replies = replies.collect::<Result<Vec<_>, _>>()?;
        assert_eq!(server.commands().len(), commands.len());
        Ok(replies)
    };
    let replies = greet(
        Handshake::default(),
        &[&["HELLO", "2"], &["PING"], &["AUTH", "p"]],
    )?;
    assert_matches!(&replies[0], Reply::Array(parts) if parts.len() == 14,
        "{replies:?}");
    assert_eq!(replies[1], Reply::Simple("PONG".into()));
    assert!(replies[2].is_error("ERR"));
    for (hello, word) in [
        (Hello::Unknown, "ERR"),
        (Hello::NoProto, "NOPROTO"),
        (Hello::NotPermitted, "NOPERM"),
    ] {
        let replies = greet(Handshake::with_hello(hello), &[&["HELLO", "3"], &["PING"]])?;
        assert!(replies[0].is_error(word), "{replies:?}");
        assert_eq!(replies[1], Reply::Simple("PONG".into()));
    }
    let replies = greet(
        Handshake::with_password("u", "p"),
        &[
            &["HELLO", "3"],
            &["GET", "k"],
            &["AUTH", "u", "wrong"],
            &["HELLO", "2", "AUTH", "u", "p"],
            &["GET", "k"],
        ],
    )?;
    assert!(
        replies[0].is_error("NOAUTH") && replies[1].is_error("NOAUTH"),
        "{replies:?}"
    );
    assert!(replies[2].is_error("WRONGPASS"), "{replies:?}");
    assert_eq!(replies[4], Reply::Nil);
    Ok(())
}

#[test]
fn scripted_model_gives_wrong_replies_only_when_told_to() -> Outcome {
    let model = Model::new(ServerVersion::Redis86)
        .key("held", "other", MINUTE)
        .fault(
            2..=2,
            |command| command.is("SET"),
            ScriptedReply::error("READONLY no"),
        )
        .fault(1..=1, |command| command.is("GET"), ScriptedReply::stall())
        .fault(1..=1, |command| command.is("EVAL"), ScriptedReply::Close);
    let server = ScriptedServer::model(Handshake::default(), model)?;
    let mut client = Client::connect(server.addr())?;
    let acquire = ["SET", "k", "v", "NX", "GET", "PX", "60000"];
    assert_eq!(client.cmd(&acquire)?, Reply::Nil);
    assert!(client.cmd(&acquire)?.is_error("READONLY"));
    assert_eq!(client.cmd(&acquire)?, Reply::Bulk(b"v".to_vec()));
    let began = Instant::now();
    assert_eq!(
        client.cmd(&["SET", "k", "v", "IFEQ", "v", "GET", "PX", "30000"])?,
        Reply::Bulk(b"v".to_vec())
    );
    let left = client.pttl("k")?.unwrap_or_default();
    assert!(
        left + began.elapsed() > Duration::from_secs(29) && left <= Duration::from_secs(30),
        "{left:?}"
    );
    assert_eq!(client.cmd(&["DELEX", "k", "IFEQ", "w"])?, Reply::Int(0));
    assert_eq!(client.cmd(&["DELEX", "k", "IFEQ", "v"])?, Reply::Int(1));
    assert!(client.cmd(&["DELIFEQ", "k", "v"])?.is_error("ERR"));
    assert!(client.cmd(&["EVALSHA", "0", "0"])?.is_error("NOSCRIPT"));
    assert_eq!(
        client.cmd(&["SET", "held", "v", "NX", "PX", "60000"])?,
        Reply::Nil
    );
    client.set_reply_timeout(Some(Duration::from_millis(100)))?;
    assert!(client.cmd(&["GET", "held"]).is_err());
    // Later commands on the stalled connection get no reply either.
    assert!(client.cmd(&["GET", "held"]).is_err());
    let mut client = Client::connect(server.addr())?;
    assert_eq!(client.get("held")?.as_deref(), Some(&b"other"[..]));
    assert!(client.cmd(&["EVAL", "", "0"]).is_err());
    assert!(server.wait_for(1, SOON, |command| command.is("eval")));
    assert_eq!(server.connections(), 2);
    Ok(())
}

#[test]
fn fake_http_and_tls_servers_reply_like_real_ones() -> Outcome {
    for (protocol, begins) in [
        (OtherProtocol::Http, &b"HTTP/1.1 400"[..]),
        (OtherProtocol::Tls, &[0x15, 3, 3]),
    ] {
        let server = ScriptedServer::other_protocol(protocol)?;
        let mut stream = TcpStream::connect(server.addr())?;
        stream.write_all(b"*1\r\n$4\r\nPING\r\n")?;
        let mut received = Vec::new();
        stream.read_to_end(&mut received)?;
        assert!(received.starts_with(begins), "{received:?}");
    }
    Ok(())
}
