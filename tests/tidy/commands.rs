//! Checks the commands and flags in messages and help texts against the program's `--help`.

use std::collections::HashMap;
use std::process::Command;

use proc_macro2::{TokenStream, TokenTree};

use super::repository::{Repository, TextFile};
use super::rust::production;

/// The crates with texts for users.
const CRATES: [&str; 20] = [
    "broker/storage/backup/src/",
    "broker/core/matching/src/",
    "broker/core/catalog/src/",
    "broker/execution/runtime/src/",
    "broker/execution/history/src/",
    "broker/cli/src/",
    "broker/execution/engine/src/",
    "broker/protocols/http/src/",
    "broker/protocols/kafka/src/",
    "broker/storage/log/src/",
    "broker/protocols/quic/src/",
    "broker/service/src/",
    "broker/storage/state/src/",
    "broker/core/model/src/",
    "broker/server/src/",
    "broker/protocols/sns/src/",
    "broker/protocols/sqs/src/",
    "broker/execution/wasm/src/",
    "broker/core/wire/src/",
    "sdk/client/src/",
];
/// The directory of the commands.
const COMMANDS: &str = "broker/cli/src/commands/";
/// The list of commands.
const TABLE: &str = "broker/cli/src/cli.rs";
/// These run other programs, or this one, with arbitrary flags.
const CALLERS: [&str; 1] = ["broker/cli/src/commands/demo/child.rs"];
/// The commands that flags in other files' texts belong to.
const SUBJECTS: &[(&str, &str)] = &[
    ("broker/cli/src/commands/apply.rs", "apply"),
    ("broker/cli/src/commands/apply.rs", "plan"),
    ("broker/core/catalog/src/error.rs", "token"),
    ("broker/cli/src/commands/deployment/resume.rs", "module resume"),
    ("broker/cli/src/confirm.rs", "topic delete"),
    ("broker/execution/engine/src/deployments/queues.rs", "queue release"),
    ("broker/execution/engine/src/deployments/reset.rs", "module reset"),
    ("broker/execution/engine/src/engine.rs", "clock accept"),
    ("broker/core/catalog/src/planner/topics/placement.rs", "topic create"),
    ("broker/core/catalog/src/planner/choices/retention.rs", "topic alter"),
    ("broker/core/catalog/src/planner/choices/start.rs", "module deploy"),
    ("broker/core/catalog/src/settings/choices/", "module deploy"),
    ("broker/core/catalog/src/settings/choices/unrouted.rs", "binding create"),
    ("broker/core/model/src/deployment/idempotency_keys.rs", "module deploy"),
    ("broker/core/matching/src/bindings.rs", "binding create"),
    ("broker/execution/runtime/src/rules/missing_dlqs.rs", "binding create"),
    ("broker/execution/runtime/src/rules/copies/dead_letters.rs", "dlq redrive"),
    ("broker/execution/engine/src/dead_letters/", "dlq redrive"),
    ("broker/core/catalog/src/planner/validation.rs", "topic alter"),
    ("broker/core/catalog/src/settings.rs", "module deploy"),
    ("broker/core/catalog/src/settings/placement.rs", "module deploy"),
    ("broker/execution/runtime/src/lanes/store/state.rs", "module deploy"),
    ("broker/execution/runtime/src/lanes/store/http_calls.rs", "module deploy"),
    ("broker/execution/runtime/src/lanes/store/http_calls.rs", "dlq redrive"),
    ("broker/core/catalog/src/settings/stream.rs", "module deploy"),
    ("broker/execution/engine/src/deployments/stream_lanes.rs", "module deploy"),
    ("broker/execution/runtime/src/modules/outputs.rs", "module deploy"),
    ("broker/core/catalog/src/egress/access.rs", "module deploy"),
    ("broker/core/wire/src/types/replay/text.rs", "replay"),
    ("broker/core/wire/src/types/replay/text.rs", "dlq redrive"),
    ("broker/execution/history/src/replay/analysis/settings.rs", "module deploy"),
    ("broker/execution/history/src/replay/", "replay"),
    ("broker/execution/history/src/error.rs", "replay"),
    ("broker/service/src/spread/lanes.rs", "module reset"),
    ("broker/storage/state/src/delivery/lane.rs", "module deploy"),
    ("broker/storage/state/src/secrets_key.rs", "serve"),
    ("broker/server/src/config.rs", "serve"),
    ("broker/storage/log/src/format/version.rs", "serve"),
    ("broker/storage/backup/src/", "restore"),
    ("broker/cli/src/broker.rs", "serve"),
    ("broker/cli/src/input/", "produce"),
    ("broker/cli/src/mapping.rs", "produce"),
    ("broker/core/wire/src/types/replay/progress.rs", "replay"),
    ("broker/cli/src/commands/backup.rs", "backup"),
    ("broker/cli/src/commands/backup.rs", "serve"),
    ("broker/cli/src/commands/restore.rs", "restore"),
    ("broker/cli/src/commands/restore.rs", "serve"),
    ("broker/protocols/http/src/tunnel.rs", "serve"),
    ("broker/execution/engine/src/backup.rs", "serve"),
    ("sdk/client/src/tunnel/websocket.rs", "serve"),
    ("broker/cli/src/commands/demo.rs", "module new"),
    ("broker/protocols/http/src/guard.rs", "serve"),
    ("broker/core/model/src/outgoing_webhook.rs", "module deploy"),
    ("broker/service/src/identity.rs", "serve"),
    ("broker/core/model/src/deployment/patch.rs", "module deploy"),
    ("broker/core/model/src/deployment/patch.rs", "webhook create"),
    ("broker/core/model/src/deployment/patch.rs", "queue create"),
    ("broker/core/model/src/topic.rs", "topic alter"),
    ("broker/execution/wasm/src/budget.rs", "module deploy"),
    ("broker/protocols/sns/src/requests/subscriptions.rs", "webhook create"),
];

pub(crate) fn named(repository: &Repository) -> Vec<String> {
    let mut program = Program::default();
    let is_read = |file: &&TextFile| {
        file.is_rust()
            && !file.is_test()
            && CRATES.iter().any(|dir| file.path.starts_with(dir))
            && !CALLERS.contains(&file.path.as_str())
    };
    let files = repository.files.iter().filter(is_read);
    files.flat_map(|file| program.violations(file)).collect()
}

/// The command line, according to its help.
struct Program {
    root: clap::Command,
    helps: HashMap<String, String>,
}

impl Default for Program {
    fn default() -> Self {
        Self { root: logmill_cli::command(), helps: HashMap::new() }
    }
}

impl Program {
    fn help(&mut self, command: &str) -> &str {
        self.helps.entry(command.to_owned()).or_insert_with(|| {
            let mut program = Command::new(env!("CARGO_BIN_EXE_logmill-test-broker"));
            let output = program.args(command.split_whitespace()).arg("--help").output().unwrap();
            assert!(output.status.success(), "`logmill {command} --help` works");
            String::from_utf8(output.stdout).unwrap()
        })
    }

    fn subcommands(&self, command: &str) -> Vec<String> {
        let mut words = command.split_whitespace();
        let found = words.try_fold(&self.root, |parent, name| parent.find_subcommand(name));
        let all = found.into_iter().flat_map(clap::Command::get_subcommands);
        all.map(|command| command.get_name().to_owned()).collect()
    }

    /// Whether a command has a flag. A placeholder stands for any of several commands.
    fn has_flag(&mut self, command: &str, flag: &str) -> bool {
        let lines = self.help(command).lines().map(str::trim).filter(|line| line.starts_with('-'));
        let mut words = lines.flat_map(|line| line.split([' ', ',', '[']));
        let has_own = words.any(|word| word == flag);
        let names = if command.is_empty() { Vec::new() } else { self.subcommands(command) };
        let mut names = names.into_iter();
        has_own || names.any(|name| self.has_flag(&format!("{command} {name}"), flag))
    }

    /// Splits a text into the command at its beginning and the rest; or returns the invalid word.
    fn find<'a>(&mut self, text: &'a str) -> Result<(String, &'a str), &'a str> {
        let mut command = String::new();
        let mut rest = text.trim_start();
        loop {
            let names = self.subcommands(&command);
            if self.help(&command).contains("> <COMMAND>") {
                rest = rest.split_once(' ').map_or("", |(_, rest)| rest.trim_start());
            }
            let end = rest.find(char::is_whitespace).unwrap_or(rest.len());
            let word = &rest[..end];
            if names.is_empty() || !word.starts_with(|c: char| c.is_ascii_lowercase()) {
                return Ok((command, rest));
            }
            if !names.iter().any(|name| name == word) {
                // Some commands take a name instead of a subcommand.
                let usage = self.help(&command).lines().find(|line| line.starts_with("Usage:"));
                let takes_name = usage.is_some_and(|line| !line.contains("<COMMAND>"));
                return if takes_name { Ok((command, rest)) } else { Err(word) };
            }
            command = format!("{command} {word}").trim().to_owned();
            rest = rest[end..].trim_start();
        }
    }

    /// The command that flags without a command belong to in this file.
    fn subject(&mut self, path: &str) -> String {
        if let Some((_, command)) = SUBJECTS.iter().find(|(file, _)| path.starts_with(file)) {
            return (*command).to_owned();
        }
        let Some(place) = path.strip_prefix(COMMANDS) else { return String::new() };
        let words = place.trim_end_matches(".rs").replace('/', " ");
        match self.find(&words) {
            Ok((command, _)) => command,
            Err(word) => words.split(word).next().unwrap_or_default().trim().to_owned(),
        }
    }

    fn violations(&mut self, file: &TextFile) -> Vec<String> {
        let mut texts = Vec::new();
        let with_docs = file.path.starts_with(COMMANDS) || file.path == TABLE;
        gather(production(&file.text).parse().unwrap_or_default(), with_docs, &mut texts);
        let subject = self.subject(&file.path);
        let mut violations = Vec::new();
        for part in texts.iter().flat_map(|text| parts(text)) {
            let (command, rest) = match part {
                Part::Command(line) => match self.find(line) {
                    Ok(found) => found,
                    Err(word) => {
                        let path = &file.path;
                        violations.push(format!("{path}: `logmill {line}`: {word} does not exist"));
                        continue;
                    }
                },
                Part::Prose(text) => (subject.clone(), text),
            };
            // Prose may be about any of the file's subjects.
            let others = SUBJECTS
                .iter()
                .filter(|(path, _)| *path == file.path && matches!(part, Part::Prose(_)));
            let commands =
                Vec::from_iter(others.map(|(_, other)| *other).chain([command.as_str()]));
            for flag in flags(rest)
                .filter(|flag| !commands.iter().any(|command| self.has_flag(command, flag)))
            {
                violations.push(format!("{}: `logmill {command}` has no {flag}", file.path));
            }
        }
        violations
    }
}

/// A part of a text.
#[derive(Debug, PartialEq, Eq)]
enum Part<'a> {
    /// The text after `logmill`.
    Command(&'a str),
    Prose(&'a str),
}

/// Finds commands in backticks and on their own lines.
fn parts(text: &str) -> Vec<Part<'_>> {
    let mut parts = Vec::new();
    for (index, piece) in text.split('`').enumerate() {
        match piece.strip_prefix("logmill ") {
            Some(command) if index % 2 == 1 => parts.push(Part::Command(command)),
            _ => parts.extend(piece.lines().filter_map(|line| {
                let line = line.trim();
                match line.strip_prefix("logmill ") {
                    Some(command) => Some(Part::Command(command)),
                    None => (!line.starts_with("cargo ")).then_some(Part::Prose(line)),
                }
            })),
        }
    }
    parts
}

fn flags(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !(c.is_ascii_lowercase() || c == '-'));
    words.map(|word| word.trim_end_matches('-')).filter(|word| {
        word.strip_prefix("--").is_some_and(|name| name.starts_with(|c: char| c != '-'))
    })
}

/// Collects all texts of a file. Documentation counts where clap shows it.
fn gather(stream: TokenStream, with_docs: bool, texts: &mut Vec<String>) {
    for token in stream {
        match token {
            TokenTree::Group(group) => {
                let mut inner = group.stream().into_iter();
                let is_doc = matches!(inner.next(), Some(TokenTree::Ident(name)) if name == "doc");
                if with_docs || !is_doc {
                    gather(group.stream(), with_docs, texts);
                }
            }
            TokenTree::Literal(literal) => {
                let text = syn::parse_str::<syn::LitStr>(&literal.to_string());
                texts.extend(text.ok().map(|text| text.value()));
            }
            _ => {}
        }
    }
}

#[test]
fn commands_and_flags_are_found() {
    let text = "no --from; `logmill module reset {name} --to X` moves it\nExample:\n  logmill dev --data d";
    let expected = [
        Part::Prose("no --from;"),
        Part::Command("module reset {name} --to X"),
        Part::Prose("moves it"),
        Part::Prose("Example:"),
        Part::Command("dev --data d"),
    ];
    assert_eq!(parts(text), expected);
    assert_eq!(
        flags("a --from x --no-such=1, -- --data").collect::<Vec<_>>(),
        ["--from", "--no-such", "--data"]
    );
}

#[test]
fn a_missing_flag_or_command_is_found() {
    let violations = |path: &str, text: &str| {
        Program::default().violations(&TextFile::new(path, &format!("const X: &str = {text:?};")))
    };
    let settings = "broker/core/catalog/src/settings.rs";
    assert!(violations(settings, "say which with --on; `logmill module ls` lists them").is_empty());
    assert!(violations("broker/cli/src/commands/dlq/selection.rs", "with --reason").is_empty());
    for (path, text, expected) in [
        (settings, "say which with --cat", "`logmill module deploy` has no --cat"),
        (settings, "`logmill grupp x` does it", "grupp does not exist"),
        (settings, "`logmill module reset x --from 1`", "`logmill module reset` has no --from"),
        ("broker/cli/src/commands/consume.rs", "with --file", "`logmill consume` has no --file"),
        ("broker/server/src/fault.rs", "with --file", "`logmill ` has no --file"),
    ] {
        let found = violations(path, text);
        assert!(found.iter().any(|violation| violation.contains(expected)), "{text}: {found:?}");
    }
}
