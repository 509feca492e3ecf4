//! Tests of logins from the store file, a password file and a password command.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use rustix::process::Signal;
use tenure_support::clean_command;

use crate::harness::{
    DefaultTimeouts, MarkerFiles, Redis, Run, Store as _, TIMEOUT, Tenure, ending_signal,
    eventually,
};

/// A server with the user `app`, whose password is `s3cret0`.
struct Scene {
    redis: Redis,
    files: MarkerFiles,
}

impl Scene {
    fn new() -> Scene {
        let (redis, files) = (Redis::start(), MarkerFiles::new());
        let scene = Scene { redis, files };
        scene.rotate("app", "s3cret0");
        scene
    }

    fn command(&self, words: &str) -> String {
        let words = Vec::from_iter(words.split(' '));
        self.redis.0.client().unwrap().ok(&words).unwrap().text()
    }

    /// Ends the earlier logins, and cuts their connections.
    fn rotate(&self, user: &str, password: &str) {
        self.command("ACL DELUSER app other");
        self.command(&format!("ACL SETUSER {user} on >{password} ~* &* +@all"));
    }

    fn url(&self, login: &str) -> String {
        let url = DefaultTimeouts(&self.redis).url();
        url.replace("://", &format!("://{login}@"))
    }

    /// Replaces a file as Kubernetes does, through a link.
    fn mount(&self, name: &str, text: &str) {
        let version = format!("version{}", crate::harness::random(u64::MAX));
        self.files.write(&version, text);
        symlink(version, self.files.path("link")).unwrap();
        fs::rename(self.files.path("link"), self.files.path(name)).unwrap();
    }

    /// Starts a leader that uses the store file, and notes the URL that each of its jobs gets.
    fn lead(&self, log: &str, lease: &str) -> Run {
        let job = format!(
            "echo $TENURE_STORE >>{}; exec sleep 1000",
            self.files.path_string("terms")
        );
        Tenure::without_store(&[
            "lead",
            "a",
            "-v",
            "--pass-store",
            "--lease",
            lease,
            "--",
            "sh",
            "-c",
            &job,
        ])
        .env("TENURE_STORE_FILE", self.files.path("store"))
        .start_with_stderr(&self.files.path(log))
    }

    #[track_caller]
    fn wait_until(&self, condition: impl Fn() -> bool) {
        assert!(eventually(TIMEOUT, condition), "{}", self.logs());
    }

    fn logs(&self) -> String {
        self.files.read("first") + &self.files.read("second")
    }

    /// Checks the status and the output of a run, which never shows a password.
    #[track_caller]
    fn check(&self, tenure: Tenure, status: i32, expected: &str) {
        let run = tenure.start_with_stderr(&self.files.path("first"));
        let (code, text) = (run.wait_for_all().code(), self.logs());
        assert_eq!(code, Some(status), "{text}");
        assert!(
            text.contains(expected) && !text.contains("s3cret"),
            "{text}"
        );
    }

    /// Builds a run whose job prints its environment.
    fn run(&self, options: &[&str]) -> Tenure {
        let arguments = [&["a", "-v"], options, &["--", "sh", "-c", "env >&2"]].concat();
        Tenure::with_url(&self.url("app:"), &arguments)
    }
}

#[test]
fn leader_and_standby_live_through_rotations_in_the_store_file() {
    let scene = Scene::new();
    let first_url = scene.url("app:s3cret0");
    scene.mount("store", &first_url);
    let leader = scene.lead("first", "2m");
    scene.files.wait_for("terms");
    let _standby = scene.lead("second", "2m");
    scene.wait_until(|| scene.files.read("second").contains("is held by"));
    let token = scene.command("GET lock:a");
    let mut url = String::new();
    for (round, user) in (1..=4).zip(["app", "other"].into_iter().cycle()) {
        let password = format!("s3cret{round}");
        let earlier = ["first", "second"].map(|log| (log, scene.files.read(log).len()));
        scene.rotate(user, &password);
        // The file is late: both have reported a refusal by now.
        for (log, length) in earlier {
            scene.wait_until(|| scene.files.read(log)[length..].contains("refuses the login"));
        }
        url = scene.url(&format!("{user}:{password}"));
        if round == 2 {
            url += "?prefix=other:";
        }
        scene.mount("store", &url);
        for (log, length) in earlier {
            scene.wait_until(|| scene.files.read(log)[length..].contains("logged in again"));
        }
    }
    assert!(scene.logs().contains("WRONGPASS"), "{}", scene.logs());
    assert_eq!(scene.command("GET lock:a"), token);
    leader.signal(Signal::TERM);
    assert_eq!(ending_signal(leader.wait_for_all()), Some(15));
    scene.wait_until(|| scene.files.read("terms") == format!("{first_url}\n{url}\n"));
    assert!(!scene.logs().contains("s3cret") && !scene.logs().contains("was lost"));
}

#[test]
fn leader_whose_file_changes_after_its_lease_leads_again() {
    let scene = Scene::new();
    scene.mount("store", &scene.url("app:s3cret0"));
    let _leader = scene.lead("first", "3s");
    scene.files.wait_for("terms");
    scene.rotate("app", "s3cret1");
    scene.wait_until(|| {
        let logs = scene.logs();
        logs.split_once("waiting to lead")
            .is_some_and(|(_, later)| later.contains("the login was refused"))
    });
    scene.mount("store", &scene.url("app:s3cret1"));
    scene.wait_until(|| scene.files.read("terms").contains("s3cret1"));
}

#[test]
fn leader_keeps_its_login_if_the_store_file_is_emptied() {
    let scene = Scene::new();
    scene.mount("store", &scene.url("app:s3cret0"));
    let _leader = scene.lead("first", "2m");
    scene.files.wait_for("terms");
    scene.mount("store", "");
    scene.wait_until(|| scene.logs().contains("keeping the last login"));
    scene.redis.delete("a");
    scene.wait_until(|| scene.files.read("terms").lines().count() == 2);
}

#[test]
fn standby_reports_no_outage_if_the_store_file_is_emptied() {
    let scene = Scene::new();
    scene.mount("store", &scene.url("app:s3cret0"));
    scene.command("SET lock:a other PX 600000");
    let _standby = scene.lead("first", "2m");
    scene.wait_until(|| scene.logs().contains("is held"));
    scene.mount("store", "");
    scene.wait_until(|| scene.logs().contains("keeping the last login"));
    scene.redis.delete("a");
    scene.files.wait_for("terms");
    for text in ["cannot get credentials", "remove the file"] {
        assert!(!scene.logs().contains(text), "{}", scene.logs());
    }
}

#[test]
fn password_file_works_as_people_save_it_and_errors_name_it() {
    let scene = Scene::new();
    let file = scene.files.path_string("password");
    let run = || scene.run(&["--password-file", &file]);
    scene.check(run(), 64, &file);
    for text in ["s3cret0\n", "{\n \"password\": \"s3cret0\"\n}\n"] {
        for bytes in tenure_support::saved_on_windows(text) {
            std::fs::write(&file, bytes).unwrap();
            scene.check(run(), 0, "");
        }
    }
    let utf16 = Vec::from_iter(
        "\u{feff}s3cret0\r\n"
            .encode_utf16()
            .flat_map(u16::to_le_bytes),
    );
    for (bytes, status, text) in [
        (&b"s3cret0"[..], 0, ""),
        (b"\xef\xbb\xbf\r\ns3cret0 \t\r\n\r\n", 0, ""),
        (&utf16[2..], 64, "use UTF-8"),
        (b"s3cret\xe4", 64, "use UTF-8"),
        (b"\n", 64, "no password"),
        (b"app\ns3cret0", 64, "more than one line"),
        (b"{\"password\": \"s3cret0", 64, "not valid JSON"),
        (&b"a".repeat(65_537), 64, "more than 64 KiB"),
        (b"s3cret9", 77, &file),
    ] {
        fs::write(&file, bytes).unwrap();
        scene.check(run(), status, text);
    }
    scene.files.write("password", &scene.url("app:s3cret9"));
    let status = Tenure::without_store(&["status", "a"]).env("TENURE_STORE_FILE", &file);
    scene.check(status, 77, &file);
}

#[test]
fn pipes_are_read_once_and_not_for_ever() {
    let scene = Scene::new();
    let (tenure, pipe) = (
        env!("CARGO_BIN_EXE_tenure"),
        scene.files.path_string("pipe"),
    );
    let (url, with_password) = (scene.url("app:"), scene.url("app:s3cret0"));
    let script = format!(
        "echo s3cret0 | {tenure} run b --store {url} --password-file /dev/stdin true &&
        echo {with_password} | TENURE_STORE_FILE=/dev/stdin {tenure} run b true && mkfifo {pipe} &&
        {tenure} run b --store '{url}?connect_timeout=50ms' --password-file {pipe} true"
    );
    scene.check(
        Tenure::run(&scene.redis, &["a", "--", "sh", "-c", &script]),
        64,
        "timed out after 50ms",
    );
}

#[test]
fn password_command_shows_no_secret_and_ends_with_tenure() {
    let scene = Scene::new();
    scene.rotate("other", "s3cret1");
    let works = r#"echo '{"username": "other", "token": "s3cret1"}'; echo s3cret >&2"#;
    let with = |tenure: Tenure, command: &str| tenure.env("TENURE_PASSWORD_COMMAND", command);
    for (command, status, text) in [
        (works, 0, "TENURE_NAME"),
        ("echo s3cret9", 77, "the password command"),
        ("echo s3cret1; exit 3", 69, "exit status 3"),
        ("yes s3cret", 69, "more than 64 KiB"),
        ("", 64, "empty"),
    ] {
        scene.check(with(scene.run(&[]), command), status, text);
    }
    for command in ["echo s3cret9", "false"] {
        let mut doctor = clean_command(env!("CARGO_BIN_EXE_tenure"));
        doctor.args([
            "doctor",
            "--store",
            &scene.url("app:"),
            "--password-command",
            command,
        ]);
        let text = String::from_utf8(doctor.output().unwrap().stdout).unwrap();
        assert!(
            text.contains("check the login from the password command"),
            "{text}"
        );
    }
    let nested = [
        "a",
        "--pass-store",
        "--password-command",
        works,
        "--",
        env!("CARGO_BIN_EXE_tenure"),
        "run",
        "b",
        "true",
    ];
    scene.check(
        with(Tenure::with_url(&scene.url("app:"), &nested), "false"),
        0,
        "",
    );
    let hangs = format!("touch {}; sleep 1000", scene.files.path_string("hangs"));
    let run = with(scene.run(&["--wait", "forever"]), &hangs).start();
    scene.files.wait_for("hangs");
    run.signal(Signal::KILL);
    run.wait_for_all();
}

#[test]
fn recipes_follow_a_rotation_with_imitations_of_vault_and_aws() {
    let page = include_str!("../../../docs/urls.md");
    let recipes = Vec::from_iter(page.split("```sh\n").skip(1));
    assert_eq!(recipes.len(), 3);
    for recipe in recipes {
        let (store, recipe) = recipe
            .split("```")
            .next()
            .unwrap()
            .split_once('\n')
            .unwrap();
        assert!(tenure::Config::from_url(store.split_once('=').unwrap().1).is_ok());
        let scene = Scene::new();
        let folder = scene.files.path_string("");
        for (name, script) in [
            ("vault", "test \"$2\" = -field=password && cat password"),
            (
                "aws",
                "test \"$2\" = generate-db-auth-token && cat password && echo",
            ),
            ("scheduler", "touch runs; exec sleep 1000"),
        ] {
            scene
                .files
                .write(name, &format!("#!/bin/sh\ncd {folder}\n{script}\n"));
            fs::set_permissions(scene.files.path(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        symlink(env!("CARGO_BIN_EXE_tenure"), scene.files.path("tenure")).unwrap();
        scene.mount("password", "s3cret0");
        let mut shell = clean_command("setsid");
        shell.args(["sh", "-c", &recipe.replace("/run/secrets/locks/", &folder)]);
        shell.env("PATH", format!("{folder}:/usr/bin:/bin"));
        shell.env("TENURE_STORE", scene.url("app:"));
        let _leader = Run::start_session(shell);
        scene.files.wait_for("runs");
        let token = "db1:5432/?Action=connect&Signature=a%2F".repeat(30);
        scene.rotate("app", &token);
        scene.mount("password", &token);
        scene.wait_until(|| scene.command("CLIENT LIST").contains(" user=app "));
    }
}

#[test]
fn password_for_another_server_is_not_used() {
    let scene = Scene::new();
    let url = scene.url("app:s3cret0");
    let run = scene.run(&["--store", &url]);
    scene.check(run.env("TENURE_PASSWORD_COMMAND", "echo s3cret9"), 0, "");
    scene.mount("store", &url);
    let _leader = scene.lead("second", "2m");
    scene.files.wait_for("terms");
    scene.mount("store", &(scene.url("app:s3cret1") + "-elsewhere"));
    scene.wait_until(|| scene.logs().contains("keeping the last login"));
    assert!(!scene.command("INFO errorstats").contains("WRONGPASS"));
}
