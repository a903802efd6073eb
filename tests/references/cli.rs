//! The reference of the command line, from its command tree.

use clap::builder::{PossibleValue, StyledStr};
use clap::{Arg, ArgAction, Command};

use super::markdown::{Page, link, paragraphs, prose};

const INTRODUCTION: &str = "
# Command line

This page lists every command of `logmill`. The same text is available offline with `--help`, as in
`logmill topic create --help`, and `-h` prints a summary with the most common options. The [glossary](glossary.md) defines
the terms.

The [global options](#global-options), [exit codes](#exit-codes) and [environment variables](#environment-variables) apply
to all commands, except that `demo`, `dev`, `serve`, `inspect` and `completions` reject `--connect` and `--ca`.

A duration is an integer with a unit, such as `250ms`, `30s`, `5m`, `1h` or `7d`. A size is a number of bytes, or a
number with a unit, such as `64MiB` or `10MB`.
";

const CONVENTIONS: &str = "
## Exit codes

| Code | Meaning |
|---|---|
| 0 | The command succeeded. |
| 1 | The command failed. One line on stderr has the reason, and the name of the [error code](errors.md) if the broker returned one. |
| 2 | The command line is invalid, or a destructive action was not confirmed. Outside a terminal, confirm it with `--yes`. |
| 3 | The command ran, and its result is negative: for example, a test or a replay found differences, or `logmill plan` found changes. |
| 4 | A [repair](glossary.md#repair) or an [erasure](glossary.md#erasure) has done what it can, but is incomplete. The command has listed what remains. |

## Environment variables

| Variable | Effect |
|---|---|
| `LOGMILL_CONNECT` | The broker to connect to, if `--connect` is absent. |
| `LOGMILL_TOKEN` | The [token](glossary.md#token) to authenticate with. It replaces the token of a [connection file](glossary.md#connection-file) that `--connect` or `LOGMILL_CONNECT` names. If it differs from the token of a file that was found automatically, or is empty, the command fails. |
| `LOGMILL_CA` | The PEM file of trusted certificate authorities, if `--ca` is absent. |
| `LOGMILL_FINGERPRINT` | The SHA-256 fingerprint of a broker's self-signed certificate, if no connection file has one. |
| `LOGMILL_SERVER_NAME` | The name to expect in the broker's certificate, if it differs from the host in `--connect`. |
| `LOGMILL_ENV` | The [environment](../guides/apply.md#environments) of a project file, if `--env` is absent. |
| `LOGMILL_LOG` | The level of the log on stderr, such as `debug` or `info,logmill_engine=trace`. |
| `LOGMILL_NO_INSTALL` | If `1`, a module build fails instead of installing a missing WebAssembly target or toolchain, and never updates `.venv` or `node_modules`. |
| `LOGMILL_NO_PROGRESS` | If `1`, long operations show no progress. Otherwise they show it on stderr: as a line every 5 seconds, if that is not a terminal. |

`logmill serve` also reads a variable for each key of the [server configuration](configuration.md).
";

#[test]
fn the_command_line_reference_is_up_to_date() {
    let mut root = logmill_cli::command();
    root.build();
    let mut page = Page::new("the command definitions of logmill-cli", INTRODUCTION);
    page.add("## Commands");
    page.lines(contents(&root, "logmill", ""));
    page.add("## Global options");
    page.lines(root.get_arguments().map(argument));
    page.add(CONVENTIONS.trim());
    for command in subcommands(&root) {
        describe(&mut page, command, &root, "logmill");
    }
    page.check("cli.md");
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    let is_listed = |command: &&Command| !command.is_hide_set() && command.get_name() != "help";
    command.get_subcommands().filter(is_listed)
}

fn text(styled: Option<&StyledStr>) -> String {
    styled.map(ToString::to_string).unwrap_or_default()
}

/// A nested list of the commands below `parent`.
fn contents(parent: &Command, parent_path: &str, indent: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for command in subcommands(parent) {
        let path = format!("{parent_path} {}", command.get_name());
        lines.push(format!("{indent}- {}: {}", link(&path), prose(&text(command.get_about()))));
        lines.extend(contents(command, &path, &format!("{indent}  ")));
    }
    lines
}

/// Adds the sections of a command and of the commands below it.
fn describe(page: &mut Page, command: &Command, parent: &Command, parent_path: &str) {
    let path = format!("{parent_path} {}", command.get_name());
    page.add(format!("{} `{path}`", "#".repeat(path.split(' ').count())));
    let about = text(command.get_long_about().or_else(|| command.get_about()));
    page.add(paragraphs(&about).join("\n\n"));

    let usage = command.clone().render_usage().to_string();
    let usage: Vec<_> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    page.add(format!("```text\n{}\n```", usage.join("\n")));

    let is_inherited = |arg: &Arg| {
        arg.is_global_set() && parent.get_arguments().any(|other| other.get_id() == arg.get_id())
    };
    let (positionals, options): (Vec<&Arg>, Vec<&Arg>) = command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && !is_inherited(arg) && arg.get_id() != "help")
        .partition(|arg| arg.is_positional());
    for (title, arguments) in [("Arguments", positionals), ("Options", options)] {
        if !arguments.is_empty() {
            page.add(format!("{title}:"));
            page.lines(arguments.into_iter().map(argument));
        }
    }
    examples(page, &text(command.get_after_long_help()));
    for subcommand in subcommands(command) {
        describe(page, subcommand, command, &path);
    }
}

/// Adds the text after a command's help: captions, each followed by indented commands.
fn examples(page: &mut Page, help: &str) {
    let lines: Vec<_> = help.lines().filter(|line| !line.is_empty()).collect();
    for block in lines.chunk_by(|a, b| a.starts_with(' ') == b.starts_with(' ')) {
        if block[0].starts_with(' ') {
            let commands: Vec<_> = block.iter().map(|line| line.trim()).collect();
            page.add(format!("```sh\n{}\n```", commands.join("\n")));
        } else {
            page.add(prose(&block.join(" ")));
        }
    }
}

/// The list item of an argument. It names an environment variable, but never shows its value.
fn argument(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
    let help = text(arg.get_long_help().or_else(|| arg.get_help()));
    let mut sentences = paragraphs(&default_in_parentheses(&help));
    if arg.is_required_set() && !arg.is_positional() {
        sentences.push("Required.".to_owned());
    }
    let is_repeatable = matches!(arg.get_action(), ArgAction::Append) && !arg.is_positional();
    if is_repeatable && !help.contains("repeat") {
        sentences.push("May be repeated.".to_owned());
    }
    let mut values = Vec::new();
    if arg.get_action().takes_values() {
        values = arg.get_possible_values();
        if !arg.is_hide_default_value_set() {
            let defaults = arg.get_default_values().iter();
            sentences.extend(defaults.map(|default| format!("Default: `{}`.", default.display())));
        }
    }
    sentences.extend(arg.get_env().map(|name| format!("Environment: `{}`.", name.display())));
    values.retain(|value| !value.is_hide_set());
    let item = format!("- {short}`{arg}`: {}", sentences.join(" "));
    with_values(item.trim_end_matches([':', ' ']), &values)
}

/// Appends the possible values of an argument to its list item.
fn with_values(item: &str, values: &[PossibleValue]) -> String {
    let names: Vec<_> = values.iter().map(PossibleValue::get_name).collect();
    if values.iter().any(|value| value.get_help().is_some()) {
        let mut lines = vec![item.to_owned()];
        for value in values {
            let help = paragraphs(&text(value.get_help())).join(" ");
            lines.push(format!("  - `{}`: {help}", value.get_name()));
        }
        lines.join("\n")
    } else if item.contains(&names.join("|")) {
        // There are none, or the placeholder lists them.
        item.to_owned()
    } else {
        format!("{item} One of `{}`.", names.join("`, `"))
    }
}

/// Rewrites the `[default: …]` of a help text as prose.
fn default_in_parentheses(help: &str) -> String {
    if let Some((before, rest)) = help.split_once("[default:")
        && let Some((default, after)) = rest.split_once(']')
    {
        return format!("{before}(default:{default}){after}");
    }
    help.to_owned()
}

#[test]
fn an_option_names_its_variable_without_its_value() {
    let path = Arg::new("path").long("path").value_name("DIR").env("PATH").default_value("bin");
    let mut command = Command::new("test").arg(path.help("Where to look for <NAME>"));
    command.build();
    assert_eq!(
        argument(command.get_arguments().next().unwrap()),
        "- `--path <DIR>`: Where to look for `<NAME>`. Default: `bin`. Environment: `PATH`."
    );
}

#[test]
fn each_setting_has_the_same_name_as_a_flag_and_in_a_project_file() {
    let root = logmill_cli::command();
    let reference = logmill_tests::repository().join("broker/docs/reference/project-file.md");
    let reference = std::fs::read_to_string(reference).unwrap();
    // These are about the command, or remove what a file would omit.
    let is_setting = |flag: &&str| {
        !["yes", "env", "world", "note", "check-last", "remove-filter", "remove-route"]
            .contains(flag)
            && !flag.starts_with("remove-c")
    };
    for (kind, verb, table) in [
        ("topic", "create", "[[topic]]"),
        ("queue", "create", "[[queue]]"),
        ("binding", "create", "[[binding]]"),
        ("webhook", "create", "[[webhook]]"),
        ("cron", "create", "[[cron]]"),
        ("module", "deploy", "[deploy]"),
    ] {
        let section = reference.split("\n## ").find(|text| text.starts_with(&format!("`{table}`")));
        let command = root.find_subcommand(kind).unwrap().find_subcommand(verb).unwrap();
        for flag in command.get_arguments().filter_map(Arg::get_long).filter(is_setting) {
            // The key of a repeated flag may be its plural.
            let key = flag.trim_start_matches("no-").replace('-', "_");
            let has = |end| section.unwrap().contains(&format!("| `{key}{end}` |"));
            assert!(has("") || has("s"), "{table} has no key for --{flag}");
        }
    }
}
