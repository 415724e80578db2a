//! `catena completions SHELL`: prints a shell completion script.

use clap_complete::Shell;

use crate::cli::exit::Failure;
use crate::cli::output::Output;

/// Arguments of `catena completions`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  source <(catena completions bash)\n  catena completions fish > ~/.config/fish/completions/catena.fish"
)]
pub(crate) struct Args {
    /// Shell to generate the script for
    shell: Shell,
}

/// Prints the completion script for the selected shell.
pub(crate) fn run(
    args: Args,
    mut definition: clap::Command,
    output: &mut Output,
) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut definition, "catena", &mut script);
    output.line(script.trim_ascii_end())
}
