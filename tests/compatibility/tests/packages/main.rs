//! Installs Tenure as a user would, from its packages, a git URL and a clone:
//! `cargo xtask verify packages`.

mod applications;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;

use tenure_compatibility::{cargo, new_package, output, published, repository, work_folder};

const TOKIO: &str = "tokio = { version = \"1\", features = [\"macros\", \"rt-multi-thread\"] }\n";

const PROGRAM: &str = r#"
    #[tokio::main]
    async fn main() -> Result<(), tenure::Error> {
        let (first, second) = (tenure::connect("sqlite:locks.db").await?, tenure::connect("sqlite:locks.db").await?);
        let lock = first.acquire("demo").await?;
        println!("held: {}, twice: {}", lock.is_held(), second.try_acquire("demo").await.is_ok());
        Ok(())
    }"#;

/// Everything that a package contains.
const CONTENTS: [&str; 7] = [
    "Cargo.lock",
    "Cargo.toml",
    "Cargo.toml.orig",
    "LICENSE-APACHE",
    "LICENSE-MIT",
    "README.md",
    "src",
];

/// The packages whose contents are checked, but which the program leaves out. Building their
/// drivers again would take minutes.
const NOT_BUILT: [&str; 4] = [
    "tenure-etcd",
    "tenure-kubernetes",
    "tenure-oracle",
    "tenure-sqlserver",
];

/// All tests write their programs to the same paths in the shared target folder.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

#[test]
fn program_and_command_from_the_packages_take_a_lock() {
    let _turn = ONE_AT_A_TIME.lock();
    let packages = published(&repository());
    let mut command = cargo();
    // The program and the command below build the packages.
    command.args(["package", "--no-verify", "--allow-dirty"]);
    command.args(
        packages
            .iter()
            .map(|package| format!("--package={}", package.name)),
    );
    output(command.current_dir(repository()));

    // The unpacked packages take the place of a registry, for everything in this folder.
    let outside = tempfile::tempdir().unwrap();
    let mut settings = "[patch.crates-io]\n".to_owned();
    let mut dependencies = TOKIO.to_owned();
    for package in &packages {
        let (name, version) = (&package.name, &package.version);
        let archive = work_folder().join(format!("target/package/{name}-{version}.crate"));
        let folder = outside.path().join(name);
        fs::create_dir(&folder).unwrap();
        let mut tar = Command::new("tar");
        output(
            tar.args(["--strip-components=1", "-xf"])
                .arg(archive)
                .current_dir(&folder),
        );
        check_contents(&folder);
        if package.is_library {
            settings += &format!("{name} = {{ path = {folder:?} }}\n");
        }
        if package.is_library && !NOT_BUILT.contains(&name.as_str()) {
            let features = if name == "tenure" { "'sqlite'" } else { "" };
            dependencies +=
                &format!("{name} = {{ version = '={version}', features = [{features}] }}\n");
        }
    }
    fs::create_dir(outside.path().join(".cargo")).unwrap();
    fs::write(outside.path().join(".cargo/config.toml"), settings).unwrap();
    check_program(outside.path(), &dependencies);

    // The packaged lock file expects a registry. `cargo fetch` removes from the workspace's file
    // what the command does not need.
    let cli = outside.path().join("tenure-cli");
    fs::copy(repository().join("Cargo.lock"), cli.join("Cargo.lock")).unwrap();
    output(cargo().arg("fetch").current_dir(&cli));
    check_command(outside.path(), &["--path", "tenure-cli"]);
}

/// Git has only what is committed, so this tests the last commit.
#[test]
fn program_from_a_git_url_takes_a_lock() {
    let _turn = ONE_AT_A_TIME.lock();
    let outside = tempfile::tempdir().unwrap();
    let url = format!("file://{}", repository().display());
    let tenure = format!("tenure = {{ git = {url:?}, features = ['sqlite'] }}\n");
    check_program(outside.path(), &(tenure + TOKIO));
}

#[test]
fn install_lines_of_the_readme_work_beside_a_clone() {
    let _turn = ONE_AT_A_TIME.lock();
    let readme = fs::read_to_string(repository().join("README.md")).unwrap();
    let between = |start, end| {
        readme
            .split_once(start)
            .unwrap()
            .1
            .split_once(end)
            .unwrap()
            .0
    };
    let outside = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(repository(), outside.path().join("tenure")).unwrap();
    let folder = outside.path().join("program");
    new_package(
        &folder,
        between("[dependencies]\n", "```"),
        between("```rust\n", "```"),
    );
    assert_eq!(output(cargo().arg("run").current_dir(folder)), "42 pages\n");

    assert!(readme.contains("\ncargo install --locked --path cli"));
    check_command(outside.path(), &["--path", "tenure/cli"]);
}

fn check_contents(package: &Path) {
    let entries = fs::read_dir(package).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
    names.retain(|name| name != ".cargo_vcs_info.json");
    if package.ends_with("tenure-cli") {
        let script = names.iter().position(|name| name == "build.rs");
        names.remove(script.expect("the check for Unix"));
    }
    names.sort();
    assert_eq!(names, CONTENTS, "{}", package.display());
    for name in ["LICENSE-APACHE", "LICENSE-MIT", "README.md"] {
        let read = |folder: &Path| fs::read_to_string(folder.join(name)).unwrap();
        assert_eq!(read(package), read(&repository()));
    }
    let manifest = fs::read_to_string(package.join("Cargo.toml")).unwrap();
    assert!(manifest.contains("\ndescription = "), "{manifest}");
}

fn check_program(outside: &Path, dependencies: &str) {
    let folder = outside.join("program");
    new_package(&folder, dependencies, PROGRAM);
    let printed = output(cargo().arg("run").current_dir(folder));
    assert_eq!(printed, "held: true, twice: false\n");
}

fn check_command(outside: &Path, source: &[&str]) {
    let mut install = cargo();
    install.args(["install", "--debug", "--locked", "--root", "."]);
    output(install.args(source).current_dir(outside));
    let tenure = outside.join("bin/tenure");
    let mut run = tenure_support::clean_command(&tenure);
    run.args(["run", "demo", "--pass-store", "--"]).arg(&tenure);
    run.args(["status", "demo", "--json"]);
    let status = output(
        run.env(
            "TENURE_STORE",
            format!("sqlite:{}/locks.db", outside.display()),
        )
        .current_dir(outside),
    );
    assert!(status.contains(r#""held":true"#), "{status}");
}
