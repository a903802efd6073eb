//! Arranges the help texts: `-h` fits one screen, and `--help` has everything.

use std::fmt::Write as _;

use clap::{Arg, Command};
use itertools::Itertools as _;

/// The number of a command's options that `-h` describes, taken in the order of their declaration.
/// It only names the others.
const SHORT_OPTIONS: usize = 6;

/// The headings of the top-level help, each with the commands that it lists. `-h` describes only
/// the commands of the first group, and names the others.
const GROUPS: [(&str, &[&str]); 5] = [
    ("Everyday", &["dev", "module", "apply", "produce", "consume", "status", "dlq", "replay"]),
    ("Set up", &["demo", "plan", "export", "completions"]),
    ("Store and deliver", &["topic", "queue", "webhook", "binding", "group", "schedule", "cron"]),
    ("Investigate", &["trace", "timeline", "top", "console", "audit"]),
    (
        "Operate",
        &[
            "serve", "token", "secrets", "backup", "restore", "erase", "clean", "cluster", "clock",
            "inspect", "bench",
        ],
    ),
];

/// Lists the commands of `root` by [`GROUPS`], and shortens the `-h` of every command.
pub(crate) fn arrange(root: Command) -> Command {
    let mut short = String::new();
    let mut long = String::new();
    for (index, (title, names)) in GROUPS.into_iter().enumerate() {
        let lines = names.iter().filter_map(|name| {
            Some(format!("  {name:<13}{}", root.find_subcommand(name)?.get_about()?))
        });
        let described = format!("{title}:\n{}\n\n", lines.format("\n"));
        long.push_str(&described);
        if index == 0 {
            short.push_str(&described);
        } else {
            writeln!(short, "{:<19}{}", format!("{title}:"), names.join(", "))
                .expect("writing to a string cannot fail");
        }
    }

    let template = "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}Options:\n{options}{after-help}";
    let root =
        root.before_help(short.trim_end().to_owned()).before_long_help(long.trim_end().to_owned());
    shorten(root.help_template(template))
}

/// Makes `-h` of `command` and its subcommands describe only the first [`SHORT_OPTIONS`] options.
/// The remaining and the global ones are named in one line.
fn shorten(command: Command) -> Command {
    let options = command.get_arguments().filter(|arg| !arg.is_hide_set() && !arg.is_positional());
    let (global, own): (Vec<_>, Vec<_>) = options.partition(|arg| arg.is_global_set());
    let others = own.into_iter().skip(SHORT_OPTIONS).chain(global).filter_map(Arg::get_long);
    let others = Vec::from_iter(others.map(str::to_owned));

    let examples = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let short = if others.is_empty() {
        examples.clone()
    } else {
        format!("More options, which --help describes: --{}\n\n{examples}", others.join(", --"))
    };
    let hide = |arg: Arg| {
        let is_other = others.iter().any(|name| arg.get_long() == Some(name));
        arg.hide_short_help(is_other)
    };
    command.mut_args(hide).after_help(short).after_long_help(examples).mut_subcommands(shorten)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_is_in_one_group() {
        let root = crate::command();
        let grouped = GROUPS.iter().flat_map(|(_, names)| names.iter().copied());
        let all = root.get_subcommands().map(Command::get_name);
        assert_eq!(Vec::from_iter(grouped.sorted()), Vec::from_iter(all.sorted()));
    }

    #[test]
    fn every_short_help_fits_40_lines_of_100_columns() {
        fn check(command: &mut Command) {
            let help = command.render_help().to_string();
            assert!(help.lines().count() <= 40, "{help}");
            // The built-in command `help` has no `-h`.
            command.get_subcommands_mut().filter(|sub| sub.get_name() != "help").for_each(check);
        }
        let mut root = crate::command().term_width(100);
        root.build();
        check(&mut root);
    }
}
