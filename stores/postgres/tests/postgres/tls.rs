//! Tests that the server's certificate is verified with `require`, `verify-ca` and `verify-full`.

use std::assert_matches;

use rcgen::{CertificateParams, KeyPair};
use tenure_blocking::Error;
use tenure_support::servers::postgres::{Server, connect, new_folder, write_private};

#[test]
fn rule_s10_server_with_an_invalid_certificate_is_refused() {
    let folder = new_folder();
    let (certificate, key) = (
        folder.path().join("server.pem"),
        folder.path().join("server.key"),
    );
    let pair = KeyPair::generate().unwrap();
    let names = CertificateParams::new(["localhost".to_owned()]).unwrap();
    write_private(&certificate, &names.self_signed(&pair).unwrap().pem());
    write_private(&key, &pair.serialize_pem());
    let port = tenure_support::free_address().port();
    let server = Server::start(&[
        "ssl=on",
        &format!("ssl_cert_file={}", certificate.display()),
        &format!("ssl_key_file={}", key.display()),
        &format!("ssl_ca_file={}", certificate.display()),
        "listen_addresses=127.0.0.1",
        &format!("port={port}"),
    ]);
    let database = server.database();
    let connect_to = |host: &str, parameters: &str| {
        let name = &database.name;
        let url = format!("postgres://tenure@{host}:{port}/{name}");
        connect(&url, parameters)
    };
    let trusted = format!("sslrootcert={}", certificate.display());
    for mode in ["require", "verify-ca", "verify-full"] {
        let parameters = format!("sslmode={mode}&{trusted}");
        let locks = connect_to("localhost", &parameters).unwrap();
        locks.acquire("a").unwrap().release().unwrap();
        let encrypted = "select count(*) from pg_stat_ssl join pg_stat_activity using (pid)
            where ssl and datname = current_database()";
        assert!(database.session().number(encrypted) > 0);
        assert_eq!(
            locks.store_info().unwrap().fact("notifications"),
            Some("yes")
        );
        // An unknown authority is refused. So is a wrong host name, except with `verify-ca`.
        let wrong_name = connect_to("127.0.0.1", &parameters).err();
        assert_eq!(wrong_name.is_none(), mode == "verify-ca");
        for error in
            wrong_name
                .into_iter()
                .chain([connect_to("localhost", &format!("sslmode={mode}")).unwrap_err()])
        {
            assert_matches!(error, Error::Misconfigured(_));
            assert!(error.to_string().contains("certificate"), "{error}");
        }
    }
    // The server does not trust this client certificate.
    let stranger = folder.path().join("stranger.pem");
    let pair = KeyPair::generate().unwrap();
    let mut names = CertificateParams::default();
    names
        .distinguished_name
        .push(rcgen::DnType::CommonName, "stranger");
    write_private(
        &stranger,
        &(names.self_signed(&pair).unwrap().pem() + &pair.serialize_pem()),
    );
    let parameters = format!("{trusted}&sslcert={0}&sslkey={0}", stranger.display());
    // The end of the connection can overtake the server's alert.
    tenure_support::wait_until("the client is denied", || {
        matches!(connect_to("localhost", &parameters), Err(Error::Denied(_)))
    });
}
