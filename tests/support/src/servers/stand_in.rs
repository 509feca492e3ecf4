//! Runs the scripts in `stand-ins`. Each answers the commands on its input with one line.

use std::path::Path;
use std::process::Stdio;

use crate::Folder;
use crate::installed::python::STAND_INS;
use crate::process::{Launch, Process};

pub(super) fn start(script: &str, arguments: &[&str]) -> Process {
    let packages = STAND_INS.installed().unwrap();
    let packages = packages.expect("the stand-ins are missing: run `cargo xtask servers sql`");
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("stand-ins");
    let mut launch = Launch::new("python3", &Folder::new().unwrap());
    launch.command.arg(scripts.join(script)).args(arguments);
    launch
        .command
        .env("PYTHONPATH", packages)
        .stdout(Stdio::piped());
    launch.start(|it| it.log().contains("listening")).unwrap()
}
