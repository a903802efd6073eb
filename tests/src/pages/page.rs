//! Parses a Markdown page into the steps that its blocks and directives describe.

use super::Failure;
use super::script::is_complete;

/// A page, as a sequence of steps.
#[derive(Debug, Default)]
pub struct Page {
    /// Whether the page has `<!-- needs: python -->`.
    pub needs_python: bool,
    /// Each with its line.
    pub(super) steps: Vec<(usize, Step)>,
}

/// A command of a `console` block.
#[derive(Debug, PartialEq, Eq)]
pub struct Command {
    /// The line of its prompt.
    pub line: usize,
    /// The command without the prompt, including continuation lines and here-documents.
    pub text: String,
    /// The lines below it.
    pub expected: String,
}

#[derive(Debug)]
pub(super) enum Step {
    Run { commands: Vec<Command>, eventually: bool, exit: u8 },
    Start { command: Command, ready: String },
    Output { command: String, expected: String },
    Stop { command: String },
    Write { path: String, content: String },
    Replace { path: String, diff: String },
}

enum Directive<'a> {
    Background(&'a str),
    Eventually,
    Exit(u8),
    File(&'a str),
    /// `cargo bless` fills in the block. It has no effect on a run.
    Include,
    NeedsPython,
    NotRun,
    Output(&'a str),
    Replace(&'a str),
    Stop(&'a str),
}

impl<'a> Directive<'a> {
    fn parse(comment: &'a str) -> Option<Self> {
        let text = comment.strip_prefix("<!--")?.strip_suffix("-->")?.trim();
        if text == "eventually" {
            return Some(Self::Eventually);
        }
        let (name, value) = text.split_once(": ")?;
        match (name, value.trim()) {
            ("background", ready) => Some(Self::Background(ready)),
            ("exit", code) => code.parse().ok().map(Self::Exit),
            ("file", path) => Some(Self::File(path)),
            ("include", _) => Some(Self::Include),
            ("needs", "python") => Some(Self::NeedsPython),
            ("not run", _) => Some(Self::NotRun),
            ("output", command) => Some(Self::Output(command)),
            ("replace", path) => Some(Self::Replace(path)),
            ("stop", command) => Some(Self::Stop(command)),
            _ => None,
        }
    }
}

/// Whether a Markdown text has a `console` block.
#[must_use]
pub fn has_console_block(markdown: &str) -> bool {
    markdown.lines().any(|line| line.trim_matches([' ', '>']) == "```console")
}

impl Page {
    /// Parses a page.
    ///
    /// # Errors
    /// If a directive is unknown or does not fit its block, or if a block is malformed.
    pub fn parse(markdown: &str) -> Result<Self, Failure> {
        let mut page = Self::default();
        let mut pending = Vec::new();
        let mut lines = markdown.lines().zip(1..);
        while let Some((line, number)) = lines.next() {
            let text = line.trim();
            let fail = |message: &str| Failure::new(number, message);
            if text.starts_with("```") {
                let language = text.trim_start_matches('`');
                let fence = &text[..text.len() - language.len()];
                let indent = &line[..line.len() - line.trim_start().len()];
                let content = read_block(&mut lines, fence, indent);
                let content = content.ok_or_else(|| fail("the block is not closed"))?;
                page.add_block(number, language, content, &pending)?;
                pending.clear();
            } else if text.starts_with("<!--") {
                match Directive::parse(text) {
                    None => return Err(fail(&format!("unknown directive {text}"))),
                    Some(Directive::NeedsPython) if page.steps.is_empty() => {
                        page.needs_python = true;
                    }
                    Some(Directive::NeedsPython) => {
                        return Err(fail("`needs` belongs at the top of the page"));
                    }
                    Some(Directive::Stop(command)) => {
                        page.steps.push((number, Step::Stop { command: command.to_owned() }));
                    }
                    Some(Directive::Include) => {}
                    Some(directive) => pending.push(directive),
                }
            } else if has_console_block(text) {
                return Err(fail("a console block cannot be part of a quote"));
            } else if !text.is_empty() && !pending.is_empty() {
                return Err(fail("expected a block after the directive"));
            }
        }
        if !pending.is_empty() {
            let last = markdown.lines().count();
            return Err(Failure::new(last, "expected a block after the directive"));
        }
        Ok(page)
    }

    fn add_block(
        &mut self,
        line: usize,
        language: &str,
        content: String,
        directives: &[Directive<'_>],
    ) -> Result<(), Failure> {
        use Directive::{Background, Eventually, Exit, File, NotRun, Output, Replace};

        let run = |eventually, exit| {
            commands(&content, line + 1).map(|commands| Step::Run { commands, eventually, exit })
        };
        let step = match (language, directives) {
            ("console", []) => run(false, 0)?,
            (_, [] | [NotRun]) => return Ok(()),
            ("console", [Eventually]) => run(true, 0)?,
            ("console", &[Exit(code)]) => run(false, code)?,
            ("console", &[Eventually, Exit(code)] | &[Exit(code), Eventually]) => run(true, code)?,
            ("console", &[Background(ready)]) => {
                let mut commands = commands(&content, line + 1)?;
                let command = commands.pop().expect("a console block has a command");
                self.steps.push((line, Step::Run { commands, eventually: false, exit: 0 }));
                Step::Start { command, ready: ready.to_owned() }
            }
            ("text", &[Output(command)]) => {
                Step::Output { command: command.to_owned(), expected: content }
            }
            ("diff", &[Replace(path)]) => Step::Replace { path: path.to_owned(), diff: content },
            (_, &[File(path)]) => Step::Write { path: path.to_owned(), content },
            _ => {
                let message = format!("the directives do not apply to this `{language}` block");
                return Err(Failure::new(line, message));
            }
        };
        self.steps.push((line, step));
        Ok(())
    }

    /// The commands and the contents of the files.
    pub(super) fn inputs(&self) -> Vec<&str> {
        let mut inputs = Vec::new();
        for (_, step) in &self.steps {
            match step {
                Step::Run { commands, .. } => {
                    inputs.extend(commands.iter().map(|command| command.text.as_str()));
                }
                Step::Start { command, .. } => inputs.push(&command.text),
                Step::Write { content, .. } => inputs.push(content),
                Step::Replace { diff, .. } => inputs.push(diff),
                Step::Output { .. } | Step::Stop { .. } => {}
            }
        }
        inputs
    }
}

/// Reads up to the closing fence, and removes the indentation of the block.
fn read_block<'a>(
    lines: impl Iterator<Item = (&'a str, usize)>,
    fence: &str,
    indent: &str,
) -> Option<String> {
    let mut content = String::new();
    for (line, _) in lines {
        if line.trim() == fence {
            return Some(content);
        }
        content.push_str(line.strip_prefix(indent).unwrap_or(line));
        content.push('\n');
    }
    None
}

/// Splits the content of a `console` block, which starts at `first_line`, into its commands.
///
/// # Errors
/// If the block does not start with a command, or if a command is incomplete.
pub fn commands(block: &str, first_line: usize) -> Result<Vec<Command>, Failure> {
    if !block.starts_with("$ ") {
        return Err(Failure::new(first_line, "a console block must start with `$ `"));
    }
    let mut commands: Vec<Command> = Vec::new();
    let mut lines = block.split_inclusive('\n').zip(first_line..);
    while let Some((text, line)) = lines.next() {
        if let Some(start) = text.strip_prefix("$ ") {
            let mut text = start.to_owned();
            while !is_complete(&text) {
                let incomplete = || Failure::new(line, "the command is incomplete");
                text.push_str(lines.next().ok_or_else(incomplete)?.0);
            }
            commands.push(Command { line, text, expected: String::new() });
        } else if let Some(command) = commands.last_mut() {
            command.expected.push_str(text);
        }
    }
    Ok(commands)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_continues_until_it_is_complete() {
        let block = "$ a \\\n  b\none\n$ cat <<'END'\n$ it's\nEND\n$ c 'x\ny' |\n  d\ntwo\n";
        let commands = commands(block, 10).unwrap();
        let found: Vec<_> = commands
            .iter()
            .map(|command| (command.line, command.text.as_str(), command.expected.as_str()))
            .collect();
        let expected = [
            (10, "a \\\n  b\n", "one\n"),
            (13, "cat <<'END'\n$ it's\nEND\n", ""),
            (16, "c 'x\ny' |\n  d\n", "two\n"),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn a_malformed_page_is_rejected() {
        for (markdown, expected) in [
            ("\n<!-- eventualy -->", "2: unknown directive"),
            ("<!-- exit: many -->", "1: unknown directive"),
            ("<!-- not run: -->", "1: unknown directive"),
            ("<!-- eventually -->\ntext", "2: expected a block"),
            ("<!-- eventually -->", "1: expected a block"),
            ("<!-- eventually -->\n```sh\nls\n```", "2: the directives do not apply"),
            ("<!-- replace: f -->\n```rust\n```", "2: the directives do not apply"),
            ("```console\nls\n```", "2: a console block must start"),
            ("```console\n$ echo 'a\n```", "2: the command is incomplete"),
            ("```console\n$ ls", "1: the block is not closed"),
            ("> ```console", "1: a console block cannot"),
            ("```console\n$ ls\n```\n<!-- needs: python -->", "4: `needs` belongs"),
        ] {
            let failure = Page::parse(markdown).unwrap_err().to_string();
            assert!(failure.starts_with(expected), "{markdown}: {failure}");
        }
    }
}
