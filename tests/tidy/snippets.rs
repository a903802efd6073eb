//! Checks the commands and project files in the documentation with the program's own parsers.

use std::path::Path;

use clap::error::{ContextKind, ErrorKind};
use clap::{Command, value_parser};
use logmill_build::project::{DEFAULT_ENVIRONMENT, Declarations, FILE};
use logmill_tests::pages::{self, Page};

use super::markdown::{self, Block};
use super::repository::{Repository, TextFile};

/// The file with a test for each page.
const PAGE_TESTS: &str = "tests/e2e/pages.rs";
/// Programs that run the command at the end of their arguments.
const WRAPPERS: [&str; 7] = ["env", "exec", "sudo", "time", "timeout", "watch", "xargs"];
/// Tables and keys that only a project file has.
const PROJECT_TABLES: [&str; 11] = [
    "binding", "cron", "deploy", "env", "expect", "input", "module", "queue", "token", "topic",
    "webhook",
];
const PROJECT_KEYS: [&str; 4] = ["component", "input", "project", "world"];

fn documents(repository: &Repository) -> impl Iterator<Item = &TextFile> {
    repository.files.iter().filter(|file| {
        let is_for_users = ["sdk/", "examples/"].iter().any(|dir| file.path.starts_with(dir));
        file.is_page() || (file.is_markdown() && is_for_users)
    })
}

pub(crate) fn commands(repository: &Repository) -> Vec<String> {
    let program = logmill_cli::command();
    documents(repository).flat_map(|document| invalid_commands(&program, document)).collect()
}

fn invalid_commands(program: &Command, document: &TextFile) -> Vec<String> {
    let mut violations = Vec::new();
    // Exit code 2 is a usage error that the page shows on purpose.
    let is_checked = |block: &Block| !block.directives.contains("exit: 2 ");
    for block in markdown::blocks(&document.text).into_iter().filter(is_checked) {
        let place = format!("{}:{}", document.path, block.line);
        let scripts = scripts(&block).unwrap_or_else(|failure| {
            violations.push(format!("{}:{failure}", document.path));
            Vec::new()
        });
        for words in scripts.iter().flat_map(|script| pages::simple_commands(script)) {
            if let Some(Err(error)) = arguments(&words).map(|args| parse(program, args)) {
                let error = error.to_string();
                let reason = error.split("\n\n").next().unwrap_or_default();
                violations.push(format!("{place}: `{}`: {reason}", words.join(" ")));
            }
        }
    }
    violations
}

/// The parts of a block that are shell scripts.
fn scripts(block: &Block) -> Result<Vec<String>, pages::Failure> {
    Ok(match block.language.as_str() {
        "sh" | "bash" | "shell" => vec![block.text.clone()],
        "console" => {
            let commands = pages::commands(&block.text, block.line)?;
            commands.into_iter().map(|command| command.text).collect()
        }
        // These also contain output, such as the version, and synopses.
        "text" | "" => {
            let joined = block.text.replace("\\\n", "");
            let lines = joined.lines().map(|line| line.trim_start().trim_start_matches("$ "));
            let is_command = |line: &&str| {
                let is_synopsis =
                    ["[OPTIONS]", " <COMMAND>"].iter().any(|part| line.contains(part));
                !is_synopsis && !line.starts_with(concat!("logmill ", env!("CARGO_PKG_VERSION")))
            };
            lines.filter(is_command).map(str::to_owned).collect()
        }
        _ => Vec::new(),
    })
}

/// The arguments that a command passes to `logmill`, if it runs it.
fn arguments(words: &[String]) -> Option<&[String]> {
    let is_program = |word: &String| word == "logmill" || word.ends_with("/logmill");
    let words = &words[words.iter().position(|word| !word.contains('='))?..];
    let program = match (words[0].as_str(), words.get(1).map(String::as_str)) {
        _ if is_program(&words[0]) => 0,
        ("cargo", Some("run")) if words.get(2)? == "--" => 2,
        // The container and the image may have the same name as the program.
        ("docker", Some("run" | "exec")) => words.iter().rposition(|word| word == "logmill")?,
        (first, _) if WRAPPERS.contains(&first) => {
            let is_call = |pair: &[String]| pair[1] == "logmill" && pair[0] != "-u";
            words.windows(2).position(is_call)? + 1
        }
        _ => return None,
    };
    Some(&words[program + 1..]).filter(|args| !args.is_empty())
}

fn parse(program: &Command, args: &[String]) -> Result<(), clap::Error> {
    let parse = |program: Command| {
        let words = std::iter::once("logmill").chain(args.iter().map(String::as_str));
        match program.try_get_matches_from(words) {
            // Help and the version go to stdout.
            Err(error) if error.use_stderr() => Err(error),
            _ => Ok(()),
        }
    };
    parse(program.clone()).or_else(|error| {
        let is_value = matches!(error.kind(), ErrorKind::ValueValidation | ErrorKind::InvalidValue);
        let value = error.get(ContextKind::InvalidValue).map(ToString::to_string);
        match is_value && value.is_some_and(|value| is_placeholder(&value)) {
            true => parse(with_any_values(program.clone())),
            false => Err(error),
        }
    })
}

fn is_placeholder(value: &str) -> bool {
    let is_uppercase = value.starts_with(char::is_uppercase) && !value.contains(char::is_lowercase);
    is_uppercase || value.contains('$')
}

fn with_any_values(command: Command) -> Command {
    let command = command.mut_args(|arg| match arg.get_action().takes_values() {
        true => arg.value_parser(value_parser!(String)),
        false => arg,
    });
    command.mut_subcommands(with_any_values)
}

pub(crate) fn project_files(repository: &Repository) -> Vec<String> {
    documents(repository).flat_map(invalid_project_files).collect()
}

/// A block is a whole file, continues the earlier blocks, or has the settings of an unnamed module.
fn invalid_project_files(document: &TextFile) -> Vec<String> {
    let mut violations = Vec::new();
    let mut earlier = String::new();
    for block in markdown::blocks(&document.text).into_iter().filter(is_project_file) {
        let parse = |text: &str| {
            let variables = |name: &str| variable(&document.text, name);
            Declarations::parse(text, Path::new(""), DEFAULT_ENVIRONMENT, &variables)
        };
        let text = &block.text;
        let files = match block.directives.contains("file: ") {
            true => vec![text.clone()],
            false => {
                vec![format!("{earlier}{text}"), text.clone(), format!("name = \"m\"\n{text}")]
            }
        };
        if let Some(valid) = files.into_iter().find(|file| parse(file).is_ok()) {
            earlier = valid;
        } else if let Err(error) = parse(text) {
            violations.push(format!("{}:{}: {error}", document.path, block.line));
        }
    }
    violations
}

fn is_project_file(block: &Block) -> bool {
    let is_evident = |line: &str| match line.strip_prefix('[') {
        Some(header) => {
            let name = header.trim_start_matches('[').split(['.', ']']).next();
            name.is_some_and(|name| PROJECT_TABLES.contains(&name))
        }
        None => line.split_once(" = ").is_some_and(|(key, _)| PROJECT_KEYS.contains(&key)),
    };
    let title = block.text.lines().next().filter(|line| line.starts_with('#'));
    let is_marked =
        block.directives.contains(FILE) || title.is_some_and(|line| line.ends_with(FILE));
    block.language == "toml" && (is_marked || block.text.lines().any(is_evident))
}

/// The value that a document gives a variable. Without one or a default, it is `1`, which is valid
/// as both a number and a name.
fn variable(document: &str, name: &str) -> Option<String> {
    let assigned = document.split(&format!("{name}=")).nth(1);
    let value = assigned.and_then(|rest| rest.split_whitespace().next());
    let literal = value.filter(|value| !value.contains('$'));
    let has_default = document.contains(&format!("${{{name}:-"));
    (!has_default).then(|| literal.unwrap_or("1").trim_matches(['"', '\'', '`']).to_owned())
}

/// Also reports invalid directives, since the test of a page may be ignored by default.
pub(crate) fn untested_pages(repository: &Repository) -> Vec<String> {
    let tests = repository.file(PAGE_TESTS).expect("the pages have tests");
    let is_run = |file: &&TextFile| file.is_page() && pages::has_console_block(&file.text);
    let violation = |page: &TextFile| match Page::parse(&page.text) {
        Err(failure) => Some(format!("{}:{failure}", page.path)),
        Ok(_) if tests.text.contains(&format!("{:?}", page.path)) => None,
        Ok(_) => Some(format!("{}: has console blocks, but no test in {PAGE_TESTS}", page.path)),
    };
    repository.files.iter().filter(is_run).filter_map(violation).collect()
}

#[test]
fn invalid_commands_are_found() {
    let program = logmill_cli::command();
    let count = |language: &str, block: &str| {
        let text = format!("```{language}\n{block}\n```\n");
        invalid_commands(&program, &TextFile::new("a.md", &text)).len()
    };
    for (language, block, violations) in [
        ("sh", "logmill consume t --max \"$N\" --partition P | wc -l > n # --none", 0),
        ("sh", "logmill produce t -5 && logmill --help", 0),
        ("sh", "logmill consume t --max N --none", 1),
        ("sh", "logmill consume t --max many", 1),
        ("sh", "A=1 logmill consume t \\\n  --none", 1),
        ("sh", "ID=$(logmill none) && sudo -u logmill logmill none", 2),
        ("sh", "docker exec logmill logmill none; cargo run -- none", 2),
        ("console", "$ logmill consume\nlogmill prints this", 1),
        ("text", "logmill none\nlogmill consume [OPTIONS] <TOPIC>", 1),
    ] {
        assert_eq!(count(language, block), violations, "{block}");
    }
}

#[test]
fn invalid_project_files_are_found() {
    let topic = "project = \"p\"\n[[topic]]\nname = \"t\"\npartitions = \"${N}\"";
    let overrides = "[env.prod.topic.t]\npartitions = 2";
    for (blocks, violations) in [
        (&[topic, overrides, "[deploy]\non = [\"t\"]", "[dependencies]\nnone = 1"][..], 0),
        (&[overrides], 1),
        (&["[[queue]]\nnone = 1"], 1),
        (&["# logmill.toml\nnone = 1"], 1),
    ] {
        let text: Vec<_> = blocks.iter().map(|block| format!("```toml\n{block}\n```\n")).collect();
        let found = invalid_project_files(&TextFile::new("a.md", &text.concat()));
        assert_eq!(found.len(), violations, "{found:?}");
    }
}
