//! `logmill completions`: prints the completion script for a shell.

use clap::Command;
use clap_complete::Shell;

use crate::{Result, Session};

/// Print a script that completes commands and flags in a shell
///
/// Save the script where your shell loads completions, and start a new shell. Save it again after
/// an upgrade. For zsh, the directory must be in `fpath` before `compinit` runs.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example for bash:\n  \
    mkdir -p ~/.local/share/bash-completion/completions\n  \
    logmill completions bash > ~/.local/share/bash-completion/completions/logmill\n\n\
    For zsh, with `fpath+=~/.zfunc` in ~/.zshrc:\n  \
    mkdir -p ~/.zfunc\n  \
    logmill completions zsh > ~/.zfunc/_logmill\n\n\
    For fish:\n  \
    mkdir -p ~/.config/fish/completions\n  \
    logmill completions fish > ~/.config/fish/completions/logmill.fish")]
pub(crate) struct Args {
    /// Shell to print the script for
    #[arg(value_enum)]
    shell: Shell,
}

impl Args {
    pub(crate) fn run(self, session: &mut Session) -> Result<()> {
        let mut command = without_colons(crate::command());
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, "logmill", &mut script);
        let script = String::from_utf8(script)?;
        let json = serde_json::json!({"shell": self.shell.to_string(), "script": script});
        session.output.json(&json)?;
        session.output.verbatim(&script)
    }
}

/// Replaces each value name that has a colon, such as `HOST:PORT`, by `VALUE`. A colon separates
/// the fields of an option in zsh, and `clap_complete` does not escape it.
fn without_colons(command: Command) -> Command {
    let command = command.mut_args(|arg| {
        let names = arg.get_value_names().unwrap_or_default();
        let has_colon = names.iter().any(|name| name.as_str().contains(':'));
        if has_colon { arg.value_name("VALUE") } else { arg }
    });
    command.mut_subcommands(without_colons)
}
