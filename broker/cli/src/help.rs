//! Arranges the help texts: `-h` fits one screen, and `--help` has everything.

use std::fmt::Write as _;

use clap::{Arg, Command};
use itertools::Itertools as _;

/// The number of a command's options that `-h` describes, taken in the order of their declaration,
/// unless [`common_options`] chooses them.
const SHORT_OPTIONS: usize = 6;

/// The most options that `-h` names without describing them. If there are more, it counts them.
const NAMED_OPTIONS_MAX: usize = 20;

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
            "serve", "token", "secrets", "backup", "restore", "release", "erase", "clean",
            "cluster", "clock", "inspect", "bench",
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
    shorten(root.help_template(template), "")
}

/// Returns the options that most users need of the command at `path`, such as `module deploy`,
/// separated by spaces. Returns `None` if those are its first ones.
fn common_options(path: &str) -> Option<&'static str> {
    match path {
        "serve" => {
            Some("data listen http kafka store backup-to tls-cert tls-key token-file config")
        }
        "module deploy" => {
            Some("on out config from idempotency event-time allow-http secret check-last yes")
        }
        "produce" => Some("key header idempotency-key file format key-from"),
        "replay" => Some("from version apply admit-late refetch yes"),
        _ => None,
    }
}

/// Makes `-h` of `command` and its subcommands describe only the options that most users need. For
/// the remaining and the global ones, it refers to `--help`. `path` is empty for the root.
fn shorten(command: Command, path: &str) -> Command {
    let options = command.get_arguments().filter(|arg| !arg.is_hide_set() && !arg.is_positional());
    let (global, own): (Vec<_>, Vec<_>) = options.partition(|arg| arg.is_global_set());
    let mut others = Vec::from_iter(own.into_iter().filter_map(Arg::get_long).map(str::to_owned));
    match common_options(path) {
        Some(common) => others.retain(|name| !common.split(' ').any(|word| word == name.as_str())),
        None => others = others.into_iter().skip(SHORT_OPTIONS).collect(),
    }
    others.extend(global.into_iter().filter_map(Arg::get_long).map(str::to_owned));

    let examples = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let short = if others.is_empty() {
        examples.clone()
    } else if others.len() > NAMED_OPTIONS_MAX {
        format!("--help describes {} more options.\n\n{examples}", others.len())
    } else {
        format!("More options, which --help describes: --{}\n\n{examples}", others.join(", --"))
    };
    let hide = |arg: Arg| {
        let is_other = others.iter().any(|name| arg.get_long() == Some(name));
        arg.hide_short_help(is_other)
    };
    let shorten_child = |child: Command| {
        let path = format!("{path} {}", child.get_name());
        shorten(child, path.trim_start())
    };
    command
        .mut_args(hide)
        .after_help(short)
        .after_long_help(examples)
        .mut_subcommands(shorten_child)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the command at `path`, such as `module deploy`.
    fn find(path: &str) -> Command {
        let mut root = crate::command().term_width(100);
        root.build();
        let found = path.split(' ').try_fold(&root, |parent, name| parent.find_subcommand(name));
        found.unwrap().clone()
    }

    /// Returns the options without a short form that a help text describes.
    fn described(help: &str) -> Vec<&str> {
        let lines = help.lines().filter_map(|line| line.strip_prefix("      --"));
        lines.filter_map(|line| line.split([' ', '[']).next()).collect()
    }

    #[test]
    fn a_short_help_has_only_the_common_options() {
        for (path, rare) in [
            ("serve", "segment-bytes"),
            ("module deploy", "misplaced-keys"),
            ("produce", "--tombstone  "),
            ("replay", "--shadow  "),
        ] {
            let mut command = find(path);
            let common = common_options(path).unwrap();
            let short = command.render_help().to_string();
            let sorted = |names: Vec<&str>| names.into_iter().sorted().join(" ");
            assert_eq!(sorted(described(&short)), sorted(common.split(' ').collect()));
            assert!(short.contains("--help describes") && !short.contains(rare), "{short}");

            let long = command.render_long_help().to_string();
            let all = described(&long);
            let mut names = command.get_arguments().filter(|arg| arg.get_short().is_none());
            assert!(names.all(|arg| arg.get_long().is_none_or(|name| all.contains(&name))));
        }
    }

    #[test]
    fn the_help_of_a_shared_command_is_about_its_own_kind() {
        const KINDS: [&str; 4] = ["module", "queue", "webhook", "binding"];
        for (kind, verb) in KINDS.into_iter().cartesian_product(["describe", "pause", "resume"]) {
            let mut command = find(&format!("{kind} {verb}"));
            assert!(command.get_about().unwrap().to_string().contains(kind), "{kind} {verb}");

            let help = command.render_long_help().to_string();
            assert!(help.contains(&format!("Example:\n  logmill {kind} {verb} ")), "{help}");
            assert!(KINDS.iter().all(|other| *other == kind || !help.contains(*other)), "{help}");
            assert_eq!(help.contains("--skip-lost"), (kind, verb) == ("module", "resume"));
        }
    }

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
