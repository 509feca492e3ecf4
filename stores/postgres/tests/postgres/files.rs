//! Tests of the password file and of certificates, as people save them.

use std::process::Command;
use std::{env, fs};

use rcgen::{CertificateParams, KeyPair};
use tenure_blocking::{Config, Error};
use tenure_support::servers::postgres::{Server, connect, new_folder, write_private};
use tenure_support::{free_address, leave_out, saved_on_windows};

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

/// Runs itself again, with a user database of its own. The password file is too large, so an
/// error names it.
#[test]
fn files_of_libpq_are_found_without_the_variable_home() {
    const URL: &str = "TENURE_TEST_URL";
    if let Ok(url) = env::var(URL) {
        let error = connect(&url, "").unwrap_err();
        assert!(error.to_string().contains(".pgpass"), "{error}");
        let config = Config::from_url("postgres://db/shop?sslmode=require").unwrap();
        let authority = config.database().unwrap().setting("ca");
        assert!(authority.is_some_and(|file| file.ends_with("root.crt")));
        return;
    }

    let home = new_folder();
    let path = |name: &str| home.path().join(name);
    let passwd = format!("root:x:0:0::{}:/bin/sh\n", home.path().display());
    fs::write(path("passwd"), passwd).unwrap();
    fs::create_dir(path(".postgresql")).unwrap();
    fs::write(path(".postgresql/root.crt"), "").unwrap();
    write_private(&path(".pgpass"), "");
    fs::File::create(path(".pgpass"))
        .unwrap()
        .set_len(1 << 40)
        .unwrap();

    let unshare = || {
        let mut unshare = Command::new("unshare");
        unshare.args([
            "--mount",
            "sh",
            "-c",
            r#"mount --bind "$0" /etc/passwd && exec "$@""#,
        ]);
        unshare.arg(path("passwd"));
        unshare
    };
    if !unshare()
        .arg("true")
        .output()
        .is_ok_and(|it| it.status.success())
    {
        return leave_out("no mount namespace can be created");
    }
    let output = unshare()
        .arg(env::current_exe().unwrap())
        .arg("files_of_libpq_are_found_without_the_variable_home")
        .env(URL, Server::shared().database().url())
        .env_remove("HOME")
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("1 passed"),
        "{output:?}"
    );
}
