//! Tests of the password file and of certificates, as people save them.

use std::fs;

use rcgen::{CertificateParams, KeyPair};
use tenure_blocking::Error;
use tenure_support::servers::postgres::{Server, connect, new_folder, write_private};
use tenure_support::{free_address, saved_on_windows};

#[test]
fn password_file_and_certificates_work_as_windows_saves_them() {
    let folder = new_folder();
    let path = |name: &str| folder.path().join(name);
    let pair = KeyPair::generate().unwrap();
    let names = CertificateParams::new(["localhost".to_owned()]).unwrap();
    let pem = names.self_signed(&pair).unwrap().pem();
    write_private(&path("pem"), &pem);
    write_private(&path("key"), &pair.serialize_pem());
    write_private(
        &path("hba"),
        "local all all trust\nhostssl all all 127.0.0.1/32 password\n",
    );
    let port = free_address().port();
    let server = Server::start(&[
        "ssl=on",
        &format!("ssl_cert_file={}", path("pem").display()),
        &format!("ssl_key_file={}", path("key").display()),
        &format!("hba_file={}", path("hba").display()),
        "listen_addresses=127.0.0.1",
        &format!("port={port}"),
    ]);
    let database = server.database();
    // As in psql, the space belongs to the password.
    database
        .session()
        .run("alter role tenure password 'hunter2 '");
    let url = format!("postgres://tenure@localhost:{port}/{}", database.name);
    let files = ["passfile", "ca", "cert", "key"]
        .map(|name| format!("{name}={}", path(&format!("my-{name}")).display()));
    let connect = || connect(&url, &(files.join("&") + "&connect_timeout=1m"));

    write_private(&path("my-passfile"), "");
    let contents = [
        ("passfile", "*:*:*:tenure:hunter2 \n"),
        ("cert", &pem),
        ("key", &pair.serialize_pem()),
    ];
    for form in 0..4 {
        for (name, text) in contents {
            fs::write(path(&format!("my-{name}")), &saved_on_windows(text)[form]).unwrap();
        }
        // Two files that were joined have two marks.
        fs::write(path("my-ca"), saved_on_windows(&pem)[form].repeat(2)).unwrap();
        connect().unwrap();
    }

    fs::File::create(path("my-passfile"))
        .unwrap()
        .set_len(1 << 40)
        .unwrap();
    let error = connect().unwrap_err();
    let is_named = error
        .to_string()
        .contains("my-passfile cannot be read: more than");
    assert!(
        matches!(error, Error::Misconfigured(_)) && is_named,
        "{error}"
    );
}
