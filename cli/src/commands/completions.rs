//! `tenure completions`: prints a completion script for a shell.

use clap::Command;
use clap_complete::Shell;

use crate::exit::{self, ExitError};
use crate::print::print;

/// Print the completions for a shell
#[derive(Debug, clap::Args)]
#[command(before_help = "Example: tenure completions bash > /etc/bash_completion.d/tenure")]
#[command(max_term_width = 80)]
pub(crate) struct CompletionsArgs {
    /// bash, zsh, fish, elvish or powershell
    #[arg(value_enum, hide_possible_values = true)]
    shell: Shell,
}

pub(crate) fn completions(args: &CompletionsArgs, mut tenure: Command) -> Result<u8, ExitError> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut tenure, "tenure", &mut script);
    let script = String::from_utf8_lossy(&script).into_owned();
    print(&add_completions_for_wrapped_command(args.shell, script))?;
    Ok(exit::SUCCESS)
}

/// Extends the script from `clap_complete`, so that the shell also completes `COMMAND` and `ARGS`
/// in `tenure run NAME -- COMMAND ARGS`.
fn add_completions_for_wrapped_command(shell: Shell, script: String) -> String {
    match shell {
        Shell::Bash => script + include_str!("completions/command.bash"),
        Shell::Fish => script + include_str!("completions/command.fish"),
        // Changing `*::` to `*:::` tells zsh to treat the words after the lock name as a new
        // command line.
        Shell::Zsh => script.replace("'*::command -- ", "'*:::command -- "),
        _ => script,
    }
}
