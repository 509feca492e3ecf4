//! Runs the programs in `tests/small` against a real server. `cargo xtask small` builds them.

use tenure_support::process::{Launch, Process};
use tenure_support::wait::LONG;
use tenure_support::{
    Authority, Failure, Folder, Server, ServerVersion, clean_command, eventually,
};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Waits until the firmware has reported an event `count` times. Returns the last of these lines.
#[track_caller]
fn report(board: &Process, event: &str, count: usize) -> String {
    let find = || {
        let log = board.log();
        let is_wanted = |line: &&str| line.starts_with(event) && line.ends_with('\n');
        let mut lines = log.split_inclusive('\n').filter(is_wanted);
        lines.nth(count - 1).map(str::to_owned)
    };
    eventually(LONG, || find().is_some());
    find().unwrap_or_else(|| panic!("not {count} times {event}:\n{}", board.log()))
}

fn figure(line: &str, name: &str) -> usize {
    let mut words = line.split_whitespace();
    let digits = words.find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    digits.unwrap().parse().unwrap()
}

#[test]
fn firmware_holds_a_lock_and_reports_its_loss_within_its_budgets() -> Result<(), Failure> {
    check_firmware("firmware", 110_000, 9_000)
}

#[test]
fn embassy_holds_a_lock_and_reports_its_loss_within_its_budgets() -> Result<(), Failure> {
    check_firmware("embassy", 120_000, 13_000)
}

#[test]
fn fair_locks_need_memory_for_only_one_script() -> Result<(), Failure> {
    let server = Server::start(ServerVersion::Redis86, &[])?;
    let board = start_firmware("fair", &server)?;
    let last = report(&board, "held", 4);

    println!("{last}");
    assert!(figure(&last, "heap") <= 12_000);
    Ok(())
}

fn start_firmware(name: &str, server: &Server) -> Result<Process, Failure> {
    let mut qemu = Launch::new("qemu-system-arm", &Folder::new()?);
    qemu.command
        .args("-M mps2-an386 -nic none -display none -monitor none -serial stdio".split(' '))
        .args([
            "-serial",
            &format!("tcp:{},nodelay=on", server.addr()),
            "-kernel",
        ])
        .arg(format!(
            "{ROOT}/target/small/thumbv7em-none-eabihf/release/{name}"
        ));
    qemu.start(|_| true)
}

/// `flash` and `ram` are the budgets of the whole firmware, in bytes.
fn check_firmware(name: &str, flash: usize, ram: usize) -> Result<(), Failure> {
    let server = Server::start(ServerVersion::Redis86, &[])?;
    let mut client = server.client()?;
    let run = || {
        let mut tenure = clean_command(env!("CARGO_BIN_EXE_tenure"));
        tenure.args(["run", "job", "--store", &server.url(), "--", "true"]);
        tenure.output()
    };
    assert_eq!(run()?.status.code(), Some(0));

    let board = start_firmware(name, &server)?;
    report(&board, "held", 1);
    let refused = run()?;
    assert_eq!(refused.status.code(), Some(75), "{refused:?}");
    assert!(String::from_utf8(refused.stderr)?.contains("cortex-m"));

    // The buffers grow until the first renewal has ended.
    let [early, late] = [1, 10].map(|count| report(&board, "renewed", count));
    assert_eq!(figure(&early, "allocations"), figure(&late, "allocations"));
    assert!(!board.log().contains("lost"));

    // Another holder takes the key. The firmware waits for it, and then gets the lock again.
    client.set("lock:job", "another", None)?;
    report(&board, "lost", 1);
    assert_eq!(run()?.status.code(), Some(75));
    assert_eq!(client.get("lock:job")?, Some(b"another".into()));
    assert_eq!(board.log().matches("held").count(), 1);
    client.del("lock:job")?;
    let last = report(&board, "held", 2);

    println!("{last}");
    assert!(figure(&last, "flash") <= flash);
    assert!(figure(&last, "heap") + figure(&last, "stack") <= ram);
    Ok(())
}

#[test]
fn embedded_tls_holds_a_lock_only_on_a_server_with_the_right_certificate() -> Result<(), Failure> {
    let authority = Authority::new()?;
    let certificate = authority.server(&["redis.test"])?;
    let server = Server::setup(ServerVersion::Redis86).tls(&certificate, &authority, "no");
    let server = server.start()?;
    let mut client = server.client()?;
    let start = |name: &str, authority: &Authority| -> Result<Process, Failure> {
        let file = authority.write(server.folder(), "trusted.pem")?;
        let program = format!("{ROOT}/target/small/debug/tls-board");
        let mut board = Launch::new(program, &Folder::new()?);
        let address = server.addr().to_string();
        board.command.args([&address, name]).arg(file);
        board.start(|_| true)
    };
    for (name, authority) in [
        ("other.test", &authority),
        ("redis.test", &Authority::new()?),
    ] {
        let line = report(&start(name, authority)?, "ConnectFailed", 1);
        assert!(line.contains("InvalidCertificate"), "{line}");
    }
    assert!(client.keys()?.is_empty());

    let board = start("redis.test", &authority)?;
    report(&board, "renewed", 2);
    client.ok(&["CLIENT", "KILL", "TYPE", "normal"])?;
    report(&board, "Up", 2);
    assert!(client.del("lock:job")?);
    assert!(report(&board, "ended", 1).contains("Gone"));
    Ok(())
}

#[test]
fn locks_work_in_webassembly() -> Result<(), Failure> {
    let server = Server::start(ServerVersion::Redis86, &[])?;
    let mut node = Launch::new("node", &Folder::new()?);
    node.command.args([
        format!("{ROOT}/tests/small/wasm/run.mjs"),
        format!("{ROOT}/target/small/wasm32-unknown-unknown/debug/wasm.wasm"),
        server.addr().port().to_string(),
    ]);
    let node = node.start(|_| true)?;
    assert!(node.wait(LONG).success(), "{}", node.log());
    assert!(server.client()?.calls("set")? >= 2);
    Ok(())
}
