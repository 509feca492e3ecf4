//! Builds the programs that the released commits offered against the crates of this commit, and
//! runs them.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use tenure_compatibility::{
    RELEASES, cargo_in, checkout, new_package, output, repository, work_folder,
};
use tenure_support::{Server, ServerVersion, key_of};

/// How long a program may stay silent.
const TIMEOUT: Duration = Duration::from_secs(60);

const OLD_NAMES: &str = "tests/compatibility/programs/old_names.rs";

/// The crates that the programs use, other than those of Tenure.
const OTHER_CRATES: &str = r#"
anyhow = "1"
bytes = "1"
embedded-io = { version = "0.7", features = ["std"] }
futures-util = { version = "0.3", default-features = false, features = ["alloc"] }
mio = { version = "1", default-features = false, features = ["net", "os-poll"] }
redis = { version = "1", default-features = false, features = ["tokio-comp"] }
redis-protocol = { version = "6", features = ["bytes"] }
rusqlite = { version = "0.43", default-features = false, features = ["bundled"] }
rustix = { version = "1", default-features = false, features = ["std", "event", "net"] }
rustls = { version = "0.23", default-features = false, features = ["ring", "std"] }
tempfile = "3"
tokio = { version = "1", features = ["macros", "rt-multi-thread", "time", "test-util"] }
"#;

#[test]
#[ignore = "an earlier release"]
fn programs_of_the_first_release_run() {
    let old = checkout(RELEASES[0]);
    let loops = old.join("event-loops/src");
    let mut package = Package::on_this_commit("first", "allow", &loops);
    for name in ["quickstart", "fenced_update"] {
        package.add("bin", name, &old.join(format!("examples/{name}.rs")));
    }
    package.add("bin", "embedded", &loops.join("bin/embedded/main.rs"));
    package.add("bin", "poll", &loops.join("bin/poll.rs"));
    package.add("bin", "thousand", &loops.join("bin/thousand.rs"));
    package.add("bin", "old_names", &repository().join(OLD_NAMES));
    package.add_text("bin", "readme", &rust_example(&old.join("README.md")));
    package.add("test", "kit_service", &old.join("sim/tests/kit_service.rs"));
    package.add(
        "test",
        "kit_paused",
        &old.join("runtime-tokio/tests/kit_paused.rs"),
    );

    // These two programs need one step each from the changelog, because the second release changed
    // a type that they use.
    let upgraded = edited(
        &old.join("sim/tests/kit_plain.rs"),
        "        .await\n}",
        "        .await.map_err(Error::from)\n}",
    );
    package.add_text("test", "kit_plain", &upgraded);
    let upgraded = edited(
        &loops.join("bin/own_connection.rs"),
        "Arg::Int(number) => command.arg(*number),",
        "Arg::Int(number) => command.arg(*number), other => command.arg(other.to_vec()),",
    );
    package.add_text("bin", "own_connection", &upgraded);

    package.cargo(&["build", "--bins"]);
    package.run_kits();
    package.run_event_loops(address_of);

    let server = Server::start(ServerVersion::Redis86, &[]).unwrap();
    let quickstart = Program::start(
        package
            .program("quickstart")
            .env("TENURE_URL", server.url()),
    );
    quickstart.expect("   the work says 42");
    quickstart.expect("keys left on the server: 0");
    quickstart.finish();

    let fenced_update = Program::start(&mut package.program("fenced_update"));
    fenced_update.expect("the first writes, too late: 0 rows changed");
    fenced_update.finish();

    Program::start(&mut package.program("readme")).finish();

    package.run_old_names();
}

#[test]
#[ignore = "an earlier release"]
fn programs_of_the_second_release_run_without_deprecation_warnings() {
    run_programs("second", &checkout(RELEASES[1]));
}

#[test]
#[ignore = "an earlier release"]
fn programs_of_the_third_release_run_without_deprecation_warnings() {
    let old = checkout(RELEASES[2]);
    let mut package = run_programs("third", &old);
    package.add(
        "bin",
        "cluster",
        &old.join("examples/event-loops/src/bin/cluster.rs"),
    );
    // These use `once`, `drain` and time limits as a program does.
    for (name, path) in [
        ("once", "tests/attribute/once.rs"),
        ("work", "runtime-tokio/tests/work.rs"),
    ] {
        package.add("test", name, &old.join(path));
        let report = package.cargo(&["test", "--test", &package.target(name)]);
        assert!(!report.contains(" 0 passed"), "{name}: {report}");
    }
}

/// Its other programs are those of the third release.
#[test]
#[ignore = "an earlier release"]
fn programs_of_the_fourth_release_run_without_deprecation_warnings() {
    let old = checkout(RELEASES[3]);
    let loops = old.join("examples/event-loops/src");
    let mut package = Package::on_this_commit("fourth", "deny", &loops);
    for name in ["embedded", "own_connection", "poll", "thousand"] {
        package.add("bin", name, &loops.join(format!("bin/{name}.rs")));
    }
    package.add("test", "once", &old.join("tests/attribute/once.rs"));

    package.cargo(&["build", "--bins"]);
    package.run_event_loops(Server::url);
    let report = package.cargo(&["test", "--test", &package.target("once")]);
    assert!(!report.contains(" 0 passed"), "{report}");
}

#[test]
#[ignore = "an earlier release"]
fn programs_of_the_fifth_release_run_without_deprecation_warnings() {
    run_programs_since_0_1_1("fifth", &checkout(RELEASES[4]));
}

#[test]
#[ignore = "an earlier release"]
fn programs_of_the_sixth_release_run_without_deprecation_warnings() {
    run_programs_since_0_1_1("sixth", &checkout(RELEASES[5]));
}

#[test]
#[ignore = "an earlier release"]
fn programs_of_the_seventh_release_run_without_deprecation_warnings() {
    run_programs_since_0_1_1("seventh", &checkout(RELEASES[6]));
}

#[test]
#[ignore = "an earlier release"]
fn programs_of_the_eighth_release_run_without_deprecation_warnings() {
    run_programs_since_0_1_1("eighth", &checkout(RELEASES[7]));
}

#[test]
#[ignore = "an earlier release"]
fn programs_of_the_ninth_release_run_without_deprecation_warnings() {
    run_programs_since_0_1_1("ninth", &checkout(RELEASES[8]));
}

#[test]
#[ignore = "an earlier release"]
fn programs_of_the_tenth_release_run_without_deprecation_warnings() {
    run_programs_since_0_1_1("tenth", &checkout(RELEASES[9]));
}

#[test]
#[ignore = "an earlier release"]
fn programs_of_the_eleventh_release_run_without_deprecation_warnings() {
    run_programs_since_0_1_1("eleventh", &checkout(RELEASES[10]));
}

#[test]
#[ignore = "an earlier release"]
fn programs_of_the_twelfth_release_run_without_deprecation_warnings() {
    run_programs_since_0_1_1("twelfth", &checkout(RELEASES[11]));
}

#[test]
#[ignore = "an earlier release"]
fn programs_of_the_thirteenth_release_run_without_deprecation_warnings() {
    run_programs_since_0_1_1("thirteenth", &checkout(RELEASES[12]));
}

#[test]
fn programs_of_the_fourteenth_release_run_without_deprecation_warnings() {
    run_programs_since_0_1_1("fourteenth", &checkout(RELEASES[13]));
}

/// `cargo check` is not enough, because the compiler reaches its limit when it lays out a future.
#[test]
fn transaction_lock_below_five_spans_compiles_with_the_default_recursion_limit() {
    let folder = work_folder().join("programs/spans");
    let tenure = dependency("tenure", &repository(), &["mysql"]);
    let others = r#"
mysql_async = { version = "0.37", default-features = false }
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
tracing = "0.1"
"#;
    let main = include_str!("../../programs/spans.rs");
    new_package(&folder, &(tenure + others), main);
    output(cargo_in(&folder).arg("build"));
}

fn run_programs_since_0_1_1(name: &'static str, old: &Path) {
    let loops = old.join("examples/event-loops/src");
    let mut package = Package::on_this_commit(name, "deny", &loops);
    for name in [
        "cluster",
        "embedded",
        "own_connection",
        "own_frames",
        "poll",
        "thousand",
        "tls",
    ] {
        package.add("bin", name, &loops.join(format!("bin/{name}.rs")));
    }
    // Releases before 0.1.6 lack this program.
    let no_alloc = loops.join("bin/no_alloc/main.rs");
    if no_alloc.exists() {
        package.add("bin", "no_alloc", &no_alloc);
    }
    package.add_kits_and_examples(old);
    package.add("test", "once", &old.join("tests/attribute/once.rs"));
    package.add("test", "work", &test_file(old, "runtime-tokio", "work"));

    package.cargo(&["build", "--bins", "--examples"]);
    package.run_kits();
    package.run_event_loops(Server::url);
    for name in ["once", "work"] {
        let report = package.cargo(&["test", "--test", &package.target(name)]);
        assert!(!report.contains(" 0 passed"), "{name}: {report}");
    }
}

/// Runs the programs that the second and the third release have.
fn run_programs(name: &'static str, old: &Path) -> Package {
    let loops = old.join("examples/event-loops/src");
    let mut package = Package::on_this_commit(name, "deny", &loops);
    package.add("bin", "embedded", &loops.join("bin/embedded/main.rs"));
    for name in ["own_connection", "own_frames", "poll", "thousand"] {
        package.add("bin", name, &loops.join(format!("bin/{name}.rs")));
    }
    package.add_kits_and_examples(old);

    package.cargo(&["build", "--bins", "--examples"]);
    package.run_kits();
    package.run_event_loops(address_of);
    package
}

/// Otherwise `old_names.rs` could expect a name or a behaviour that was never released.
#[test]
#[ignore = "an earlier release"]
fn old_names_are_those_of_the_first_release() {
    let old = checkout(RELEASES[0]);
    let crates = [
        dependency("tenure", &old, &["blocking", "smol"]),
        dependency("tenure-core", &old.join("core"), &[]),
        dependency("tenure-sim", &old.join("sim"), &[]),
    ];
    let mut package = Package::new("original", "deny", &old, &crates);
    package.add("bin", "old_names", &repository().join(OLD_NAMES));
    package.cargo(&["build"]);
    package.run_old_names();
}

/// Returns the file of a test in a crate of a release. Since 0.1.2, it is in a program's folder.
fn test_file(old: &Path, krate: &str, name: &str) -> PathBuf {
    let tests = old.join(krate).join("tests");
    let paths = ["", "sim", "tokio"].map(|folder| tests.join(folder).join(format!("{name}.rs")));
    paths.into_iter().find(|path| path.exists()).expect(name)
}

fn address_of(server: &Server) -> String {
    server.addr().to_string()
}

/// Returns the line of a manifest for a crate in a folder.
fn dependency(name: &str, folder: &Path, features: &[&str]) -> String {
    format!("{name} = {{ path = {folder:?}, features = {features:?} }}\n")
}

/// Returns the first Rust example of a Markdown file.
fn rust_example(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap();
    let (_, rest) = text.split_once("```rust\n").unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

/// Returns the text of a file, with the only occurrence of `old` replaced.
fn edited(path: &Path, old: &str, new: &str) -> String {
    let text = fs::read_to_string(path).unwrap();
    assert_eq!(text.matches(old).count(), 1, "{old:?} in {path:?}");
    text.replace(old, new)
}

/// A scratch package, whose targets are files of other folders.
struct Package {
    /// Also the prefix of each target's name, because all packages share one target folder.
    name: &'static str,
    folder: PathBuf,
    manifest: String,
}

impl Package {
    /// Starts a package that depends on the crates in `workspace`. `deprecated` is the level of
    /// that lint. `crates` has the dependencies whose folder or features differ between the
    /// commits.
    fn new(name: &'static str, deprecated: &str, workspace: &Path, crates: &[String]) -> Package {
        let folder = work_folder().join("programs").join(name);
        fs::create_dir_all(&folder).unwrap();
        fs::copy(repository().join("Cargo.lock"), folder.join("Cargo.lock")).unwrap();
        let mut manifest = format!(
            "[package]\nname = {name:?}\nedition = \"2024\"\n[workspace]\n[lints.rust]\ndeprecated = {deprecated:?}\n\
             [dependencies]{OTHER_CRATES}{}",
            crates.concat()
        );
        for (name, folder) in [
            ("tenure-blocking", "runtime-blocking"),
            ("tenure-client", "client"),
            ("tenure-smol", "runtime-smol"),
            ("tenure-tokio", "runtime-tokio"),
        ] {
            manifest += &dependency(name, &workspace.join(folder), &[]);
        }
        Package {
            name,
            folder,
            manifest,
        }
    }

    /// Starts a package that depends on the crates of this commit. Its library is that of the event
    /// loops in the folder `loops`.
    fn on_this_commit(name: &'static str, deprecated: &str, loops: &Path) -> Package {
        let root = repository();
        let crates = [
            dependency("tenure", &root, &["blocking", "macros", "smol", "sqlite"]),
            dependency("tenure-core", &root.join("core"), &["redis-protocol"]),
            dependency("tenure-sim", &root.join("tests/sim"), &[]),
        ];
        let mut package = Package::new(name, deprecated, &root, &crates);
        let library = loops.join("lib.rs");
        package.manifest += &format!("[lib]\nname = \"tenure_event_loops\"\npath = {library:?}\n");
        package
    }

    fn add(&mut self, kind: &str, name: &str, path: &Path) {
        let name = self.target(name);
        self.manifest += &format!("[[{kind}]]\nname = {name:?}\npath = {path:?}\n");
    }

    fn add_text(&mut self, kind: &str, name: &str, text: &str) {
        let path = self.folder.join(name).with_extension("rs");
        fs::write(&path, text).unwrap();
        self.add(kind, name, &path);
    }

    /// Adds the tests that the manual of a release shows, and its examples.
    fn add_kits_and_examples(&mut self, old: &Path) {
        for name in ["kit_plain", "kit_service"] {
            self.add("test", name, &test_file(old, "tests/sim", name));
        }
        let paused = test_file(old, "runtime-tokio", "kit_paused");
        self.add("test", "kit_paused", &paused);
        // The examples are only compiled. The shop and the dashboard are left out, because each
        // needs a web server's dependencies.
        for entry in fs::read_dir(old.join("examples")).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_stem().unwrap().to_str().unwrap();
            if path.is_file() && name.starts_with(char::is_numeric) {
                self.add("example", name, &path);
            }
        }
    }

    fn target(&self, name: &str) -> String {
        format!("{}_{name}", self.name)
    }

    fn cargo(&self, arguments: &[&str]) -> String {
        fs::write(self.folder.join("Cargo.toml"), &self.manifest).unwrap();
        output(cargo_in(&self.folder).args(arguments))
    }

    fn program(&self, name: &str) -> Command {
        Command::new(work_folder().join("target/debug").join(self.target(name)))
    }

    fn run_kits(&self) {
        for (name, count) in [("kit_plain", 6), ("kit_service", 1), ("kit_paused", 2)] {
            let report = self.cargo(&["test", "--test", &self.target(name)]);
            assert!(
                report.contains(&format!("ok. {count} passed")),
                "{name}: {report}"
            );
        }
    }

    fn run_old_names(&self) {
        let server = Server::start(ServerVersion::Redis86, &[]).unwrap();
        let program = Program::start(self.program("old_names").arg(server.url()));
        program.expect("the old names work");
        program.finish();
    }

    /// `for_poll` names the server in the way that this release of `poll` expects.
    fn run_event_loops(&self, for_poll: fn(&Server) -> String) {
        let server = Server::start(ServerVersion::Redis86, &[]).unwrap();
        let mut client = server.client().unwrap();
        let (address, url) = (address_of(&server), server.url());
        for (name, server, lines) in [
            ("poll", &for_poll(&server), &["held", "renewed"][..]),
            ("own_connection", &url, &["held", "renewed"]),
            ("embedded", &address, &["open"]),
        ] {
            let mut program = Program::start(self.program(name).args([server, name]));
            lines.iter().for_each(|line| program.expect(line));
            assert!(client.exists(&key_of(name)).unwrap(), "{name} holds");
            if name == "own_connection" {
                writeln!(program.child.stdin.as_mut().unwrap(), "an entry").unwrap();
            }
            program.finish();
            assert!(!client.exists(&key_of(name)).unwrap(), "{name} releases");
        }
        let journal = client.ok(&["LRANGE", "journal", "0", "-1"]).unwrap();
        assert_eq!(journal.text(), "an entry");

        let thousand = Program::start(self.program("thousand").arg(&address));
        thousand.expect("1000 held");
        thousand.expect("1000 released, 0 lost");
        thousand.finish();
        assert_eq!(client.keys().unwrap(), ["journal"]);
    }
}

/// A running program, which is killed on drop.
struct Program {
    command: String,
    child: Child,
    lines: Receiver<String>,
}

impl Program {
    fn start(command: &mut Command) -> Program {
        let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = piped.spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            let mut lines = stdout.lines().map_while(Result::ok);
            lines.try_for_each(|line| sender.send(line))
        });
        let command = format!("{command:?}");
        Program {
            command,
            child,
            lines,
        }
    }

    /// Returns the next line of the output, or `None` at its end.
    fn next_line(&self) -> Option<String> {
        match self.lines.recv_timeout(TIMEOUT) {
            Err(RecvTimeoutError::Timeout) => panic!("{} hangs", self.command),
            line => line.ok(),
        }
    }

    /// Waits for a line that begins with `start`.
    fn expect(&self, start: &str) {
        let mut skipped = Vec::new();
        while let Some(line) = self.next_line() {
            if line.starts_with(start) {
                return;
            }
            skipped.push(line);
            assert!(skipped.len() < 100, "no {start:?} in {skipped:?}");
        }
        panic!("{} printed no {start:?}, but {skipped:?}", self.command);
    }

    /// Closes the input of the program, and checks that the program ends with success.
    fn finish(mut self) {
        drop(self.child.stdin.take());
        let rest: Vec<_> = std::iter::from_fn(|| self.next_line()).take(100).collect();
        assert!(rest.len() < 100, "{} does not end: {rest:?}", self.command);
        let status = self.child.wait().unwrap();
        assert!(status.success(), "{}: {status}: {rest:?}", self.command);
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
