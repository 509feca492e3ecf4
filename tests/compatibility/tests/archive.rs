//! Runs the command from the archive of `cargo xtask dist` where nothing else is installed:
//! `cargo xtask verify archive`.

use std::env::consts::ARCH;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use tenure_compatibility::{output, repository};
use tenure_support::{Authority, Server, ServerVersion};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Checks the checksum of the archive, and unpacks it into `root`.
fn unpack(root: &Path) {
    let dist = repository().join("target/dist");
    let archive = format!("tenure-{VERSION}-{ARCH}-linux.tar.gz");
    let mut check = Command::new("sha256sum");
    output(
        check
            .arg("-c")
            .arg(format!("{archive}.sha256"))
            .current_dir(&dist),
    );
    output(
        Command::new("tar")
            .arg("-xf")
            .arg(dist.join(archive))
            .current_dir(root),
    );
}

#[test]
fn archive_has_every_page_that_a_message_cites() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path();
    unpack(root);
    let program = fs::read(root.join("bin/tenure")).unwrap();
    let program = String::from_utf8_lossy(&program);
    let is_in_path = |c: char| c.is_ascii_alphanumeric() || "-_/".contains(c);
    let pages = Vec::from_iter(program.split("docs/").skip(1).filter_map(|text| {
        let (page, rest) = text.split_at(text.find(|c| !is_in_path(c))?);
        rest.starts_with(".md").then_some(page)
    }));
    assert!(pages.contains(&"permissions"), "{pages:?}");
    // The pages link to these two.
    for page in pages
        .into_iter()
        .chain(["internals/outcomes", "../CHANGELOG"])
    {
        let path = format!("share/doc/tenure/docs/{page}.md");
        assert!(root.join(&path).is_file(), "the archive lacks {path}");
    }
}

#[test]
fn static_command_resolves_a_name_speaks_tls_and_knows_time_zones() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path();
    fs::set_permissions(root, Permissions::from_mode(0o755)).unwrap();
    unpack(root);
    for file in [
        "man/man1/tenure.1",
        "man/man1/tenure-schedule.1",
        "zsh/site-functions/_tenure",
        "doc/tenure/THIRD-PARTY",
    ] {
        assert!(
            root.join("share").join(file).metadata().unwrap().len() > 500,
            "{file}"
        );
    }
    fs::remove_dir_all(root.join("share")).unwrap();
    fs::create_dir(root.join("dev")).unwrap();
    fs::create_dir(root.join("etc")).unwrap();
    output(
        Command::new("mknod")
            .args("-m 666 dev/null c 1 3".split(' '))
            .current_dir(root),
    );
    fs::write(root.join("etc/hosts"), "127.0.0.1 locks.test\n").unwrap();
    let authority = Authority::new().unwrap();
    authority.write(root, "ca.pem").unwrap();
    let certificate = authority.server(&["locks.test"]).unwrap();
    let redis = Server::setup(ServerVersion::Redis86).tls(&certificate, &authority, "no");
    let redis = redis.start().unwrap();

    let tenure = |line: &str| {
        let mut chroot = Command::new("/usr/sbin/chroot");
        chroot
            .arg("--userspec=54321:54321")
            .arg(root)
            .arg("/bin/tenure");
        let store = format!("rediss://locks.test:{}?ca=/ca.pem", redis.addr().port());
        output(
            chroot
                .args(line.split(' '))
                .env_clear()
                .env("TENURE_STORE", store),
        )
    };
    let version = tenure("--version");
    assert!(
        version.starts_with(&format!("tenure {VERSION}\n")),
        "{version}"
    );
    assert!(version.ends_with("etcd, kubernetes\n"), "{version}");
    let job =
        "run job --once-per 1d --time-zone Etc/GMT-6 --pass-store -- /bin/tenure status job --json";
    assert!(tenure(job).contains(r#""held":true"#));
    assert_eq!(tenure(job), "", "the day is done");
    // In that zone, a day begins at 18:00 UTC.
    let status = tenure("status job --json");
    assert!(status.contains("T18:00:00"), "{status}");
}
