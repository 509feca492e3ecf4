//! Logins, TLS, redirects and named instances.

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, UdpSocket};
use std::process::{self, Command};
use std::{env, fs, thread};

use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use tenure_blocking::{Config, open_with};
use tenure_client::Error;
use tenure_support::ServerVersion;
use tenure_support::servers::mysql;
use tenure_support::servers::sqlserver::SqlServer;

use crate::{connect, is_taken};

/// Connects with a string of ADO.NET, and returns the fact `encryption`.
fn log_in(server: &SqlServer, settings: &str) -> Result<String, Error> {
    let port = server.port();
    let list = format!("Server=tcp:127.0.0.1,{port};User ID=tenure;Password=secret;{settings}");
    let config = Config::from_url(&format!("sqlserver:{list}")).unwrap();
    let locks = open_with(&config, tenure_sqlserver::open)?;
    locks.ready()?;
    Ok(locks.store_info()?.fact("encryption").unwrap().to_owned())
}

#[track_caller]
fn assert_refused(server: &SqlServer, settings: &str, [kind, advice]: [&str; 2]) {
    let error = log_in(server, settings).unwrap_err();
    let (debug, shown) = (format!("{error:?}"), error.to_string());
    assert!(debug.starts_with(kind) && shown.contains(advice), "{shown}");
    assert!(!debug.contains("secret"), "{debug}");
}

fn trust(server: &SqlServer) -> String {
    format!("ca={}", server.certificate()[0].display())
}

#[test]
fn refused_login_names_its_cause() {
    let server = SqlServer::stand_in(&[]);
    for (settings, expected) in [
        ("Password=secrets", ["Denied", "check the user"]),
        ("User ID=", ["Misconfigured", "names no user"]),
        (
            "Database=missing",
            ["Misconfigured", "name of the database"],
        ),
        (
            "Database=secondary",
            ["Unavailable", "connect to the primary"],
        ),
    ] {
        assert_refused(&server, &format!("Encrypt=false;{settings}"), expected);
    }
    server.kill();
    assert_refused(&server, "Encrypt=false", ["Unavailable", "is running"]);
}

#[test]
fn certificate_is_checked_as_the_settings_ask() {
    let server = SqlServer::stand_in(&[]);
    let ca = trust(&server);
    for (settings, encryption) in [
        (&*ca, "tls"),
        (&format!("{ca};HostNameInCertificate=localhost"), "tls"),
        ("TrustServerCertificate=true", "tls"),
        (&format!("{ca};TrustServerCertificate=true"), "tls"),
        ("Encrypt=false", "tls"),
        ("tls=off", "none"),
    ] {
        assert_eq!(log_in(&server, settings).unwrap(), encryption, "{settings}");
    }
    for (settings, advice) in [
        ("", "set ca to"),
        (&format!("{ca};server_name=other"), "set server_name"),
        ("ca=missing.pem", "missing.pem cannot be read"),
    ] {
        assert_refused(&server, settings, ["Misconfigured", advice]);
    }
}

#[test]
fn certificate_outside_its_dates_is_explained() {
    let server = SqlServer::stand_in(&[]);
    let [chain_file, key_file] = server.certificate();
    let key = KeyPair::generate().unwrap();
    fs::write(key_file, key.serialize_pem()).unwrap();

    for year in [2000, 3000] {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.not_before = date_time_ymd(year, 1, 1);
        params.not_after = date_time_ymd(year + 1, 1, 1);
        fs::write(&chain_file, params.self_signed(&key).unwrap().pem()).unwrap();
        server.restart();
        assert_refused(&server, &trust(&server), ["Misconfigured", "renew the"]);
    }
}

#[test]
fn each_kind_of_failed_handshake_is_explained() {
    let alert = |code| vec![21, 3, 3, 0, 2, 2, code];
    // The headers and the version, a random value, and then the session, cipher and compression.
    let hello_of_tls_1_0: [&[u8]; 3] = [
        &[22, 3, 1, 0, 42, 2, 0, 0, 38, 3, 1],
        &[7; 32],
        &[0, 0, 0x2f, 0],
    ];

    for (reply, cause) in [
        (Vec::new(), "eof"),
        (alert(40), "HandshakeFailure"),
        (alert(70), "ProtocolVersion"),
        (hello_of_tls_1_0.concat(), "incompatible"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let _ = stream.write_all(&reply);
                let _ = stream.shutdown(Shutdown::Write);
                // Unread bytes would cause a reset, which can overtake the reply.
                let _ = io::copy(&mut stream, &mut io::sink());
            }
        });

        let url = format!("sqlserver://tenure:secret@{address}?encrypt=strict");
        let error = connect(&url).ready().unwrap_err().to_string();
        assert!(error.contains("GCM cipher"), "{error}");
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn server_without_tls_is_used_only_if_the_settings_allow_it() {
    let server = SqlServer::stand_in(&["--no-tls"]);
    assert_eq!(log_in(&server, "tls=prefer").unwrap(), "none");
    assert_refused(&server, "tls=encrypt-only", ["Misconfigured", "enable TLS"]);
}

#[test]
fn server_without_a_common_cipher_gets_no_unencrypted_password_unasked() {
    let server = SqlServer::stand_in(&["--ciphers", "AES128-SHA256"]);
    assert_refused(&server, "tls=prefer", ["Unavailable", "GCM cipher"]);
    assert_eq!(log_in(&server, "tls=off").unwrap(), "none");
}

#[test]
fn babelfish_is_refused() {
    let server = SqlServer::stand_in(&["--babelfish"]);
    assert_refused(&server, "tls=prefer", ["Misconfigured", "use postgres://"]);
}

#[test]
fn strict_encryption_begins_with_tls_and_checks_the_certificate() {
    let server = SqlServer::stand_in(&["--strict"]);
    let strict = "Encrypt=Strict;TrustServerCertificate=true";
    assert_refused(&server, strict, ["Misconfigured", "set ca to"]);
    let trusted = format!("{strict};{}", trust(&server));
    assert_eq!(log_in(&server, &trusted).unwrap(), "tls");
}

#[test]
fn redirect_is_followed_but_not_for_ever() {
    let node = SqlServer::stand_in(&[]);
    let gateway = SqlServer::stand_in(&["--redirect", &node.port().to_string()]);
    let redirected = connect(&gateway.url());
    let _lock = redirected.acquire("a").unwrap();
    assert!(is_taken(&connect(&node.url()), "a"));
    // The certificate of the node is checked too.
    assert_refused(&gateway, &trust(&gateway), ["Misconfigured", "set ca to"]);
    let circle = SqlServer::stand_in(&["--redirect", "0"]);
    let settings = trust(&circle) + ";MultiSubnetFailover=true";
    assert_refused(&circle, &settings, ["Unavailable", "redirected"]);
}

#[test]
fn port_of_a_named_instance_comes_from_the_browser() {
    // The browser has a fixed port, so this process uses a loopback address of its own.
    let host = Ipv4Addr::from_bits(0x7f40_0000 + process::id());
    let browser = UdpSocket::bind((host, 1434)).unwrap();
    let server = SqlServer::stand_in(&["--host", &host.to_string()]);
    let instance = format!(
        "InstanceName;EXPRESS;IsClustered;No;tcp;{};;",
        server.port()
    );
    let reply = [&[5, instance.len() as u8, 0], instance.as_bytes()].concat();
    thread::spawn(move || {
        let mut request = [0; 64];
        while let Ok((_, client)) = browser.recv_from(&mut request) {
            if request.starts_with(b"\x04EXPRESS") {
                browser.send_to(&reply, client).unwrap();
            }
        }
    });
    let ready = |name| connect(&format!("sqlserver://tenure:secret@{host}\\{name}")).ready();
    ready("EXPRESS").unwrap();
    let error = ready("MISSING").unwrap_err().to_string();
    assert!(error.contains("name of the instance"), "{error}");
}

/// This program contains ring and aws-lc-rs, so rustls cannot choose a provider. Each order needs a
/// process that has not installed one.
#[test]
fn tls_works_beside_that_of_mysql() {
    const VARIABLE: &str = "TENURE_TLS_URLS";
    if let Ok(urls) = env::var(VARIABLE) {
        for url in urls.split(' ') {
            let locks = match url.starts_with("mysql") {
                true => open_with(&Config::from_url(url).unwrap(), tenure_mysql::open).unwrap(),
                false => connect(url),
            };
            assert_eq!(locks.store_info().unwrap().fact("encryption"), Some("tls"));
        }
        return;
    }
    let server = SqlServer::stand_in(&[]);
    let [chain, key] = server.certificate().map(|path| path.display().to_string());
    let port = tenure_support::free_address().port();
    let options = [
        format!("--port={port}"),
        "--bind-address=127.0.0.1".to_owned(),
        format!("--ssl-cert={chain}"),
        format!("--ssl-key={key}"),
    ];
    let mariadb = mysql::Server::start_with(ServerVersion::MariaDb, options.into());
    mariadb.sql("create user app identified by 'secret'; grant all on tenure.* to app");
    let mysql = format!("mysql://app:secret@127.0.0.1:{port}/tenure?mode=session&ca={chain}");
    let sqlserver = server.url().replace("tls=encrypt-only", &trust(&server));
    for urls in [[&*mysql, &sqlserver], [&sqlserver, &mysql]] {
        let mut child = Command::new(env::current_exe().unwrap());
        child.args(["connecting::tls_works_beside_that_of_mysql", "--exact"]);
        let output = child.env(VARIABLE, urls.join(" ")).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(printed.contains(" 1 passed"), "{printed}");
    }
}
