//! Runs the tests of `rows` on each kind of server.

mod rows;

use std::process::ExitCode;

use libtest_mimic::{Arguments, Trial};
use tenure_support::ServerVersion;
use tenure_support::retry::verdict;

fn main() -> ExitCode {
    let arguments = Arguments::from_args();
    // If a required server is missing, its tests fail with installation instructions.
    let kinds = ServerVersion::selected();
    let on_each = |(name, test): (&'static str, rows::Test)| {
        kinds.clone().into_iter().map(move |kind| {
            let run = move || verdict(test(kind));
            Trial::test(format!("{name}::{kind}"), run)
        })
    };
    let trials = rows::all().into_iter().flat_map(on_each).collect();
    libtest_mimic::run(&arguments, trials).exit_code()
}
