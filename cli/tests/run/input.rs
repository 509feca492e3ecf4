//! Tests of names, durations and files as users type and save them, and of the limits on them.

use std::fs;

use tenure_support::{clean_command, saved_on_windows};

use crate::harness::{MarkerFiles, Redis, Store as _, Tenure};

/// Runs the command with 2 GB of address space and 20 s of CPU time. Returns its status and messages.
fn capped<'a>(url: &str, arguments: impl IntoIterator<Item = &'a str>) -> (i32, String) {
    let mut command = clean_command("sh");
    let cap = r#"ulimit -v 2000000; ulimit -t 20; exec "$@""#;
    command.args(["-c", cap, "sh", env!("CARGO_BIN_EXE_tenure")]);
    let output = command
        .env("TENURE_STORE", url)
        .args(arguments)
        .output()
        .unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stderr).unwrap(),
    )
}

#[test]
fn name_with_an_invisible_character_starts_no_job_but_can_be_inspected() {
    let redis = Redis::start();
    let url = redis.url();
    for name in [
        "job\r",
        "\u{feff}job",
        "j\tob",
        " job",
        "job\u{a0}",
        "job\u{200b}",
    ] {
        for arguments in [
            &["run", name, "true"][..],
            &["run", "job", "--also", name, "true"],
            &["lead", name, "true"],
            &["schedule", name, "--once-per", "1h", "true"],
        ] {
            let (status, text) = capped(&url, arguments.iter().copied());
            assert!(
                status == 64 && text.contains("moves the lock"),
                "{arguments:?}: {text}"
            );
        }
        assert_eq!(capped(&url, ["release", name, "--force"]).0, 0);
    }
    for name in ["my job", "می\u{200c}خواهم", "👩\u{200d}💻"] {
        assert_eq!(capped(&url, ["run", name, "true"]), (0, String::new()));
    }
}

#[test]
fn prefix_in_quotes_is_refused_with_the_form_that_keeps_its_keys() {
    let redis = Redis::start();
    let run = |prefix: &str| {
        capped(
            &format!("{}&prefix={prefix}&label=a", redis.url()),
            ["run", "a", "true"],
        )
    };
    for (prefix, escaped) in [("\"lock:\"", "%22lock:%22"), ("'lock:'", "%27lock:%27")] {
        let (status, text) = run(prefix);
        assert!(
            status == 64 && text.contains(&format!("prefix={escaped} ")),
            "{text}"
        );
        assert_eq!(run(escaped).0, 0);
    }
    // Tenure shows nothing after a separator, and half of the prefix would name other locks.
    let (_, text) = run("\"app,eu:\"");
    assert!(text.contains("%22") && !text.contains("prefix="), "{text}");
}

#[test]
fn options_and_urls_have_the_same_durations() {
    let redis = Redis::start();
    for (text, status) in [
        ("2h", 0),
        ("1h30m", 0),
        ("1.5s", 0),
        ("30 seconds", 0),
        ("PT30S", 0),
        ("1,5s", 64),
    ] {
        assert_eq!(
            capped(&redis.url(), ["run", "a", "--wait", text, "true"]).0,
            status
        );
        let url = format!(
            "{}&wait_after_restart={}",
            redis.url(),
            text.replace(' ', "%20")
        );
        assert_eq!(capped(&url, ["list"]).0, status, "{text}");
    }
}

/// Its output goes to psql, for which these variables are set.
#[test]
fn schema_ignores_the_variables_that_protect_a_connection() {
    let schema = Tenure::without_store(&["schema", "--store", "postgres://?schema=public"]);
    assert_eq!(
        schema
            .env("PGSERVICE", "shop")
            .env("PGREQUIREAUTH", "gss")
            .code(),
        Some(0)
    );
}

#[test]
fn store_file_works_as_windows_saves_it() {
    let (redis, files) = (Redis::start(), MarkerFiles::new());
    for bytes in saved_on_windows(&format!("# The store\n{}\n", redis.url())) {
        fs::write(files.path("store"), bytes).unwrap();
        let run = Tenure::without_store(&["run", "a", "true"]);
        assert_eq!(
            run.env("TENURE_STORE_FILE", files.path("store")).code(),
            Some(0)
        );
    }
}

#[test]
fn endless_file_is_refused_and_its_path_is_escaped() {
    let files = MarkerFiles::new();
    std::os::unix::fs::symlink("/dev/zero", files.path("é\x1b[31m\n")).unwrap();
    let url = format!(
        "rediss://127.0.0.1:1?ca={}/é%1B[31m%0A",
        files.path_string(".")
    );
    let (status, text) = capped(&url, ["run", "a", "true"]);
    let expected = r"é\u{1b}[31m\n cannot be read: more than 16384 KiB";
    assert!(status == 64 && text.contains(expected), "{text}");
}

#[test]
fn thousands_of_locks_need_no_threads_and_too_many_are_refused_before_connecting() {
    let names = Vec::from_iter((0..6_900).map(|number| format!("--also={number}")));
    let run = |url: &str, count| {
        let also = names.iter().take(count).map(String::as_str);
        capped(
            url,
            ["run", "a", "--lease=10m"]
                .into_iter()
                .chain(also)
                .chain(["true"]),
        )
    };
    let redis = Redis::start();
    assert_eq!(run(&redis.url(), 6_800), (0, String::new()));
    let (status, text) = run("redis+unix:///no/such/socket", 6_900);
    assert!(
        status == 64 && text.contains("at most 6897 locks"),
        "{text}"
    );
}
