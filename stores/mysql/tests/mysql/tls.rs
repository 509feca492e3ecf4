//! TLS to a real server.

use std::fs;

use tenure_blocking::{BlockingLocks, Config, Error, open_with};
use tenure_support::servers::mysql::Server;
use tenure_support::{Proxy, ServerVersion, wait_until};

use crate::imitations::start_mariadb;

#[test]
fn server_certificate_is_checked() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let pair = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    fs::write(path("certificate"), pair.cert.pem()).unwrap();
    fs::write(path("key"), pair.signing_key.serialize_pem()).unwrap();
    for kind in ServerVersion::SQL {
        println!("on {kind}");
        let port = tenure_support::free_address().port();
        let options = [
            format!("--port={port}"),
            "--bind-address=127.0.0.1".to_owned(),
            format!("--ssl-cert={}", path("certificate")),
            format!("--ssl-key={}", path("key")),
        ];
        let server = Server::start_with(kind, options.into());
        server.sql(
            "create user app identified by 'secret' require ssl; grant all on tenure.* to app",
        );
        server.sql("create user plain identified by 'secret'; grant all on tenure.* to plain");
        let connect_as = |user: &str, host: &str, parameters: &str| -> BlockingLocks {
            let url = format!("mariadb://{user}:secret@{host}:{port}/tenure?{parameters}");
            open_with(&Config::from_url(&url).unwrap(), tenure_mysql::open).unwrap()
        };
        let connect = |host: &str, parameters: &str| connect_as("app", host, parameters);
        connect_as("plain", "localhost", "").ready().unwrap();
        let ca = format!("ca={}", path("certificate").replace('/', "%2F"));
        connect("localhost", &ca)
            .acquire("a")
            .unwrap()
            .release()
            .unwrap();
        let error = connect("localhost", "require_ssl=true").ready();
        let error = error.unwrap_err().to_string();
        assert!(error.contains("not signed by a trusted"), "{error}");
        connect("localhost", "").ready().unwrap();
        assert!(connect("localhost", "tls=off").ready().is_err());
        assert!(connect("127.0.0.1", &ca).ready().is_err());
        connect("127.0.0.1", &format!("{ca}&server_name=localhost"))
            .ready()
            .unwrap();
        assert_loss_of_tls_is_final(&server, port);
    }
}

/// Retries would abort one handshake after another, until the server blocks the host.
fn assert_loss_of_tls_is_final(server: &Server, port: u16) {
    let proxy = Proxy::start(([127, 0, 0, 1], port).into()).unwrap();
    let locks = server.connect_by(&format!(
        "mysql://app:secret@{}/tenure?tls=encrypt-only",
        proxy.addr()
    ));
    locks.ready().unwrap();
    let (_without_tls, address) = start_mariadb(1);
    proxy.divert(Some(address));
    wait_until("the error is final", || {
        matches!(locks.try_acquire("a"), Err(Error::Misconfigured(_)))
    });
}
