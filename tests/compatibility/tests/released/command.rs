//! Runs the same scripts with the released command and with this one, and compares what a script
//! can rely on.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::Value;
use tenure_compatibility::output;
use tenure_support::free_address;
use tenure_support::servers::oracle::Oracle;
use tenure_support::servers::sqlserver::SqlServer;
use tenure_support::servers::{etcd, mysql, postgres};
use tenure_support::{Authority, Cluster, Sentinels, Server, ServerVersion};

use crate::shell::{self, Version};

/// A script, and its exit status.
type Script = (&'static str, i32);

/// A nested command sees the lock of the outer one, so that no script has to wait.
const SCRIPTS: &[Script] = &[
    // Exit statuses, with their events.
    ("tenure run a -n --events-fd 3 -- sh -c 'exit 7' 3>&1", 7),
    ("tenure run a --lease never -- true", 64),
    ("tenure run a --store redis+unix://$HOME/none --events-fd 3 -- true 3>&1", 69),
    ("touch file; XDG_STATE_HOME=$HOME/file tenure run a --events-fd 3 -- true 3>&1", 73),
    ("tenure run a --events none/events -- true", 74),
    ("tenure status a >/dev/full", 74),
    ("tenure run a -- tenure run a --events-fd 3 -- true 3>&1", 75),
    ("tenure run a -- env -u TENURE_HELD tenure run a --stale-after 1h --events-fd 3 -- true 3>&1", 75),
    ("tenure run a -- tenure run a -E 9 -- true", 9),
    ("tenure run a --events-fd 3 -- sh -c 'tenure release a --force --json; sleep 60' 3>&1", 76),
    ("tenure run a --on-lost kill --lost-exit-code 9 -- sh -c 'tenure release a --force; sleep 60'", 9),
    ("tenure run a --store redis://nobody:wrong@$REDIS --events-fd 3 -- true 3>&1", 77),
    ("tenure run a --events-fd 3 -- / 3>&1", 126),
    ("tenure run a --events-fd 3 -- ./none 3>&1", 127),
    ("tenure run a --events-fd 3 -- sh -c 'kill -TERM $PPID; sleep 60' 3>&1 || exit", 143),
    // Variables.
    ("tenure run a --fenced --pass-store -- env", 0),
    ("XDG_STATE_HOME=$HOME/state tenure run a -- test -e state/tenure/locks.db", 0),
    ("tenure run a -- test -e .local/state/tenure/locks.db", 0),
    ("touch named.db; TENURE_STORE=sqlite:named.db tenure run a -- test -s named.db", 0),
    ("echo sqlite:$PWD/named.db >url; TENURE_STORE_FILE=url tenure run a -- test -e named.db", 0),
    // JSON, and the values of flags.
    ("tenure run a --fenced --on-lost ignore --wait forever --events-fd 3 -- tenure status a --json 3>&1", 0),
    ("tenure run a --on-lost term --wait 1.5s --lease 10m --grace 2h -- tenure list --json", 0),
    ("tenure run a --at-least 1d -- true; tenure status a --json; tenure status b --json", 0),
    ("tenure run a --on-lost ignore -- tenure release a --token-env TENURE_TOKEN --json", 76),
    ("tenure release a --force --json", 0),
    ("mkfifo out; tenure run a -- sh -c 'tenure watch --json >out & head -n 1 out; kill $!'", 0),
    ("tenure status endless --store redis://$REDIS --json; tenure status list --store redis://$REDIS --json", 0),
    ("tenure doctor --json; tenure doctor --store redis://$REDIS --json", 0),
    ("tenure bench --seconds 250ms --json", 0),
    ("for when in auto always never; do tenure list --color $when; done", 0),
    ("for shell in bash zsh fish; do tenure completions $shell >/dev/null; done", 0),
    // URLs.
    ("tenure list --store \"valkey://$REDIS?db=1&prefix=p:&client_name=c\"", 0),
    ("tenure list --store redis+unix://$SOCKET; tenure list --store valkey+unix://$SOCKET", 0),
    ("for scheme in rediss valkeys; do tenure list --store \"$scheme://$TLS/1?ca=$CA&cert=$CERT&key=$KEY&server_name=locks.test\"; done", 0),
    ("tenure list --store \"sqlite://$HOME/a.db?prefix=p:&label=l\"; tenure list --store 'sqlite:b.db?table=locks'", 0),
    // Shared locks, sets, leaders and databases.
    ("ulimit -n 8; exec tenure run a -- true", 71),
    ("tenure run a --shared -- tenure run a --shared -- tenure status a --json", 0),
    ("tenure run a --also b --events-fd 3 -- sh -c 'tenure release b --force; sleep 60' 3>&1", 76),
    ("tenure lead a --events-fd 3 -- env 3>&1", 0),
    ("echo sqlite:$PWD/named.db >store; tenure run a -- test -e named.db", 0),
    ("tenure doctor --store $POSTGRES --json; tenure doctor --store $MYSQL --json", 0),
    ("for scheme in postgres postgresql mysql mariadb; do tenure schema --store $scheme:// >/dev/null; done", 0),
    ("tenure list --store \"redis://$REDIS?connect_timeout=5s&reply_timeout=1s&max_reconnect_delay=1m\"", 0),
    ("tenure list --store 'sqlite:a.db?reply_timeout=1s'", 0),
    (
        "for url in $POSTGRES? $MYSQL'&'; do for mode in lease session; do
            tenure run a --store \"${url}prefix=p:&label=l&connect_timeout=5s&reply_timeout=5s&max_reconnect_delay=1m&mode=$mode\" -- true
        done; done",
        0,
    ),
    ("tenure list --store \"$POSTGRES?sslmode=disable&application_name=a&connect_timeout=5&target_session_attrs=read-write\"", 0),
    ("tenure list --store \"$POSTGRES_TLS?sslmode=verify-full&sslrootcert=$CA&sslcert=$CERT&sslkey=$KEY\"", 0),
    // Time limits, `once`, and the other stores.
    ("tenure run a --time-limit 100ms --events-fd 3 -- sleep 60 3>&1", 124),
    ("tenure run a -c 'exit 7'", 7),
    ("tenure wait a", 0),
    ("tenure run a --limit 2 -- tenure status a --json", 0),
    ("for job in true false; do tenure run a --once 1h --events-fd 3 -- $job 3>&1; done; tenure forget a --json", 0),
    ("tenure run a --once-per 1d --time-zone Europe/Berlin -- env; tenure status a --json", 0),
    ("once='tenure run a --once 1h --at-most-once --lease 2s --wait 1m'; $once -c 'kill -9 $PPID' || $once true", 65),
    ("tenure list --store \"redis://$REDIS?plain_keys=true&polling_only=true&tls=off\"", 0),
    ("for query in schema=public 'mode=session&numeric_ids=true'; do tenure run 7 --store \"$POSTGRES?$query\" -- true; done", 0),
    ("for url in $CLUSTER $SENTINELS $ETCD; do tenure run a --store $url --pass-store -- tenure status a --json; done", 0),
    ("for url in $SQLSERVER $ORACLE; do tenure run a --store $url -- true; done", 0),
    // Jobs, schedules and passwords.
    ("tenure status a --done-within 1h --json", 1),
    (
        "job='tenure run a --once-per @yearly'; $job -c 'exit 3' || $job -- tenure status a --json
        tenure status a --done-within 1h --json; tenure list --jobs --json; tenure release a --force --keep-run --json",
        0,
    ),
    ("tenure run a --once-per '30 2 * * *' -- env; tenure run b --once-per 1mo -- true", 0),
    (
        "tenure schedule a --once-per 1d --attempts 2 --retry-after 1s --start-within 2d --events-fd 3 -c 'kill $PPID; sleep 60' 3>&1 || exit",
        143,
    ),
    ("tenure run a --timeout 1s --wait-overdue --release-timeout 5s -- true; tenure doctor --time-limit 1m --json", 0),
    (
        "echo secret >password; export TENURE_STORE=redis://app:@$REDIS
        tenure run a --password-file password -- true; TENURE_PASSWORD_FILE=password tenure list
        tenure run a --password-command 'cat password' -- true; TENURE_PASSWORD_COMMAND='cat password' tenure list",
        0,
    ),
    ("tenure run a --store sqlite:file:named.db -- test -e named.db", 0),
    ("tenure run a --store \"$POSTGRES?mode=session&keep_place_for=1s&check_every=1s\" -- true", 0),
    ("tenure run a --store \"$SQLSERVER&max_silence=20s\" -- true; tenure list --store \"$MYSQL&cleartext_token=false\"", 0),
    // Signals, and further URL parameters.
    ("tenure schedule a --once-per 1d --drain --grace 100ms --events-fd 3 -c 'kill $PPID; sleep 60' 3>&1 || exit", 143),
    ("tenure run a --store \"$SENTINELS?replicas=0\" -- true; tenure list --store \"redis://$REDIS?login_retry=slow\"", 0),
    ("tenure run a --signal-main --events-fd 3 -c 'kill $PPID; exec sleep 60' 3>&1 || exit", 143),
    // Remembered runs.
    ("tenure forget a --json; tenure run a --once-per 1mo -- true; tenure forget a --json; tenure run a --once-per 1mo -c 'exit 7'", 7),
    ("tenure run a -- tenure forget a", 75),
    ("tenure run a --once 1h -- true; tenure release a --force", 64),
    ("once='tenure run a --once 1h --at-most-once --events-fd 3'; $once false 3>&1 || $once true 3>&1", 65),
    // Cut lists, and refused logins.
    ("tenure status crowd --store redis://$REDIS --json | grep '\"more_holders\":true' | grep '\"more_waiters\":true'", 0),
    ("tenure doctor --store redis://nobody:wrong@$REDIS --json", 77),
    // Names, durations, and the place of `--store`.
    ("tenure run -7 -- tenure status -7 --json", 0),
    ("for lease in '30 seconds' 1h30m 1.5d 2w PT30S; do tenure run a --lease \"$lease\" -- true; done", 0),
    ("for timeout in 1.5s 1m30s PT30S; do tenure list --store \"redis://$REDIS?reply_timeout=$timeout\"; done", 0),
    ("tenure run a true --store sqlite:a.db", 64),
    // The settings of other clients.
    ("for allow in true false; do tenure list --store \"$MYSQL&allowPublicKeyRetrieval=$allow\"; done", 0),
    ("PGSSLMODE=verify-full PGSSLROOTCERT=$CA tenure list --store $POSTGRES_TLS; PGREQUIRESSL=1 tenure list --store $POSTGRES_TLS", 0),
    ("PGSSLROOTCERT=system tenure list --store $POSTGRES_TLS", 64),
    ("PGSERVICE=shop tenure list --store $POSTGRES_TLS", 64),
];

/// What an upgrade step of the changelog takes out of the output of the scripts with this text.
const REMOVED: &[(&str, &[&str])] = &[];

/// The JSON fields whose values are fixed words, which scripts compare.
const WORDS: [&str; 5] = ["check", "event", "reason", "state", "warnings"];

#[test]
fn every_released_command_and_flag_exists() {
    let (released, current) = (flags(Version::Released), flags(Version::Current));
    assert!(released.contains("run --wait VALUE"), "{released:?}");
    let gone: Vec<_> = released.difference(&current).collect();
    assert!(gone.is_empty(), "gone: {gone:?}");
}

#[test]
fn scripts_get_the_released_statuses_variables_and_fields_from_the_released_urls() {
    let redis = Server::start(ServerVersion::Redis86, &[]).unwrap();
    let mut client = redis.client().unwrap();
    client.set("lock:endless", "other", None).unwrap();
    client.ok(&["RPUSH", "lock:list", "other"]).unwrap();
    client
        .ok(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all"])
        .unwrap();
    add_crowd(&redis);
    let authority = Authority::new().unwrap();
    let certificate = authority.server(&["locks.test", "127.0.0.1"]).unwrap();
    let tls = Server::setup(ServerVersion::Redis86).tls(&certificate, &authority, "yes");
    let tls = tls.start().unwrap();
    let (cert, key) = authority
        .client()
        .unwrap()
        .write(tls.folder(), "client")
        .unwrap();
    let postgres = postgres::Server::start(&[]);
    let (pem, port) = (postgres.folder().join("server.pem"), free_address().port());
    postgres::write_private(&pem, &(certificate.certificate + &certificate.key));
    let _postgres_with_tls = postgres::Server::start(&[
        "ssl=on",
        &format!("ssl_cert_file={}", pem.display()),
        &format!("ssl_key_file={}", pem.display()),
        "listen_addresses=127.0.0.1",
        &format!("port={port}"),
    ]);
    let mariadb = mysql::Server::start(ServerVersion::MariaDb);
    let cluster = Cluster::setup(ServerVersion::Redis86)
        .shape(1, 0)
        .start()
        .unwrap();
    let sentinels = Sentinels::start(ServerVersion::Redis86).unwrap();
    let (etcd, sqlserver, oracle) = (
        etcd::Server::start(&[]),
        SqlServer::start(),
        Oracle::start(),
    );
    let variables = [
        ("REDIS", redis.addr().to_string()),
        ("SOCKET", redis.socket_path().display().to_string()),
        ("TLS", tls.addr().to_string()),
        ("CA", tls.folder().join("ca.pem").display().to_string()),
        ("CERT", cert.display().to_string()),
        ("KEY", key.display().to_string()),
        ("POSTGRES", postgres.database().url()),
        (
            "POSTGRES_TLS",
            format!("postgres://tenure@127.0.0.1:{port}/postgres"),
        ),
        ("MYSQL", mariadb.url()),
        ("CLUSTER", cluster.url()),
        ("SENTINELS", sentinels.url()),
        ("ETCD", etcd.url()),
        ("SQLSERVER", sqlserver.url()),
        ("ORACLE", oracle.url()),
    ];

    let mut complaints = Vec::new();
    for (script, status) in SCRIPTS {
        let [released, current] = [Version::Released, Version::Current].map(|version| {
            let ended = shell::run(script, &[("tenure", version)], &variables);
            if ended.status.code() != Some(*status) {
                let errors = String::from_utf8_lossy(&ended.stderr);
                complaints.push(format!(
                    "{script}\n  {version:?}: {}\n  {errors}",
                    ended.status
                ));
            }
            names(&String::from_utf8_lossy(&ended.stdout))
        });
        let gone = Vec::from_iter(released.difference(&current));
        let removed = REMOVED.iter().find(|(text, _)| script.contains(text));
        let expected = removed.map_or_default(|(_, names)| *names);
        if gone != expected {
            complaints.push(format!("{script}\n  gone: {gone:?}, not {expected:?}"));
        }
    }
    assert!(complaints.is_empty(), "{}", complaints.join("\n"));
}

#[test]
fn names_are_the_variables_and_the_fields_with_their_types_and_words() {
    let output = "TENURE_NAME=a\nHOME=/\n{\"event\": \"exit\", \"locks\": [{\"fence\": 1}], \"at\": \"now\"}";
    let expected = [
        "TENURE_NAME",
        "exit.at: string",
        "exit.event: exit",
        "exit.locks.fence: number",
    ];
    assert_eq!(names(output), expected.map(String::from).into());
}

/// Gives the lock `crowd` more holders and waiters than Redis lists.
fn add_crowd(redis: &Server) {
    // In the year 2100.
    const END_MS: &str = "4102444800000";
    let mut client = redis.client().unwrap();
    for number in 0..=100 {
        let holder = format!("tn1:p:1:holder.{number:032x}.1");
        let waiter = format!("1000 tn1:w:1:waiter.{number:032x}.0");
        for (key, member) in [
            ("lock:crowd", &holder),
            ("lock:{lock:crowd}:queue", &waiter),
            ("lock:{lock:crowd}:alive", &waiter),
        ] {
            client.ok(&["ZADD", key, END_MS, member]).unwrap();
            client.ok(&["PEXPIREAT", key, END_MS]).unwrap();
        }
    }
}

/// Returns the subcommands and flags in the help of a command, such as `run --wait VALUE`.
fn flags(version: Version) -> BTreeSet<String> {
    let help =
        |name: Option<&str>| output(Command::new(shell::program(version)).arg("help").args(name));
    let overview = help(None);
    let (_, commands) = overview.split_once("Commands:\n").unwrap();
    // A long description continues on lines that are indented further.
    let lines = commands.lines().filter(|line| !line.starts_with("   "));
    let commands = lines.map_while(|line| line.split_whitespace().next());
    let mut flags = BTreeSet::new();
    for name in commands.map(Some).chain([None]) {
        let command = name.unwrap_or_default();
        flags.insert(command.to_owned());
        // The text that explains a flag is indented further.
        let is_flag = |line: &&str| line.starts_with("  -") || line.starts_with("      --");
        for line in help(name).lines().filter(is_flag) {
            let usage = line.trim_start().split("  ").next().unwrap();
            let value = if usage.contains('<') { " VALUE" } else { "" };
            let names = usage.split([' ', ',']).filter(|word| word.starts_with('-'));
            flags.extend(names.map(|flag| format!("{command} {flag}{value}")));
        }
    }
    flags
}

/// Returns the variables of Tenure and the JSON fields in the output of a script.
pub(crate) fn names(output: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for line in output.lines() {
        if let Ok(value) = serde_json::from_str::<Value>(line) {
            add_fields(
                value["event"].as_str().unwrap_or_default(),
                &value,
                &mut names,
            );
        } else if line.starts_with("TENURE_") {
            names.extend(line.split('=').next().map(String::from));
        }
    }
    names
}

fn add_fields(path: &str, value: &Value, names: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Object(fields) => {
            let add = |(name, value)| add_fields(&format!("{path}.{name}"), value, names);
            return fields.iter().for_each(add);
        }
        Value::Array(items) => return items.iter().for_each(|item| add_fields(path, item, names)),
        Value::String(word) if WORDS.iter().any(|field| path.ends_with(field)) => word,
        Value::String(_) => "string",
        Value::Number(_) => "number",
        Value::Bool(_) => "boolean",
        Value::Null => "null",
    };
    names.insert(format!("{path}: {kind}"));
}
