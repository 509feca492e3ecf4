//! Runs `tenure`, and starts servers for the tests.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use rustix::fs::OFlags;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use serde_json::Value;
use tenure::Config;
use tenure::blocking::{BlockingLock, BlockingLocks};
use tenure_support::{Attempted, Server, ServerVersion, assert_in_time, clean_command};

pub(crate) const MINUTE: Duration = Duration::from_mins(1);

/// Returns the command `tenure` with these arguments and without a store.
pub(crate) fn tenure(arguments: &[&str]) -> Command {
    let mut command = clean_command(env!("CARGO_BIN_EXE_tenure"));
    command.args(arguments).stdin(Stdio::null());
    command.env_remove("NO_COLOR");
    // The tests must not create the default store in the home directory of the user.
    command.env("XDG_STATE_HOME", "/dev/null/state");
    command
}

/// Returns the command `tenure` with these arguments and the store at `url`.
pub(crate) fn tenure_on(url: &str, arguments: &[&str]) -> Command {
    let mut command = tenure(arguments);
    command.env("TENURE_STORE", url);
    command
}

/// Runs a command. Returns its exit status, standard output and standard error.
pub(crate) fn output_of(command: &mut Command) -> (i32, String, String) {
    decode_output(command.output().unwrap())
}

/// Like [`output_of`], for a store that should be available. On a busy machine, its server can be
/// too slow for the default timeouts. The test may then be repeated.
#[track_caller]
pub(crate) fn answer_of(command: &mut Command) -> (i32, String, String) {
    let (status, out, err) = output_of(command);
    assert_in_time!(status != 69, "{err}{out}");
    (status, out, err)
}

/// Runs a command with `input` on its standard input. Returns its exit status, standard output and
/// standard error.
pub(crate) fn output_with_input(command: &mut Command, input: &str) -> (i32, String, String) {
    let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(input.as_bytes()).unwrap();
    drop(stdin);
    decode_output(child.wait_with_output().unwrap())
}

fn decode_output(output: Output) -> (i32, String, String) {
    let text = |bytes| String::from_utf8(bytes).unwrap();
    let status = output
        .status
        .code()
        .expect("a signal has ended the command");
    (status, text(output.stdout), text(output.stderr))
}

/// Runs a command with `--json`. Returns its exit status and the parsed output.
pub(crate) fn json_output(command: &mut Command) -> (i32, Value) {
    let (status, out, err) = output_of(command.arg("--json"));
    let value = serde_json::from_str(&out);
    (
        status,
        value.unwrap_or_else(|error| panic!("{error}: {out}{err}")),
    )
}

/// Runs a test on a server of each selected kind.
pub(crate) fn on_each_server(test: impl Fn(&Server)) {
    for kind in ServerVersion::selected() {
        test(&Server::start(kind, &[]).unwrap());
    }
}

/// Starts a server. If several kinds of servers are selected, uses the newest one.
pub(crate) fn server() -> Server {
    let kinds = ServerVersion::selected();
    Server::start(*kinds.last().expect("a server to test on"), &[]).unwrap()
}

/// Connects another client to the server. `tenure` shows the label as the holder.
pub(crate) fn connect(server: &Server, label: &str) -> BlockingLocks {
    let config = Config::from_url(&server.url()).unwrap().label(label);
    tenure::blocking::connect_config(&config).unwrap()
}

/// Acquires a lock with a lease of one minute.
pub(crate) fn acquire(locks: &BlockingLocks, name: impl AsRef<OsStr>) -> BlockingLock {
    use std::os::unix::ffi::OsStrExt as _;
    let request = locks.request(name.as_ref().as_bytes()).lease(MINUTE);
    request.try_acquire().acquired().unwrap()
}

/// Opens a pseudoterminal. Returns the side for the keyboard and the screen, and the side for the
/// program.
pub(crate) fn open_terminal() -> (File, File) {
    let controller = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&controller).unwrap();
    unlockpt(&controller).unwrap();
    let path = ptsname(&controller, Vec::new()).unwrap();
    let mut options = File::options();
    let options = options.read(true).write(true);
    // The terminal must not become the controlling terminal of this process.
    let options = options.custom_flags(OFlags::NOCTTY.bits().try_into().unwrap());
    let program_side = options.open(path.to_str().unwrap()).unwrap();
    (controller.into(), program_side)
}
