//! Writes Markdown that renders alike in mdBook and on a code host.

use std::fmt::Display;

use logmill_tests::generated;
use pulldown_cmark::{Event, Options, Parser};

/// A generated page of the book's reference section.
pub(super) struct Page {
    blocks: Vec<String>,
}

impl Page {
    /// Starts a page that is generated from `source`. The introduction includes the title.
    pub(super) fn new(source: &str, introduction: &str) -> Self {
        let notice = format!("<!-- Generated from {source}. Do not edit; run `cargo bless`. -->");
        Self { blocks: vec![notice, introduction.trim().to_owned()] }
    }

    /// Adds a heading, paragraph, list or code block, unless it is empty.
    pub(super) fn add(&mut self, block: impl Display) {
        let block = block.to_string();
        if !block.trim().is_empty() {
            self.blocks.push(block.trim_end().to_owned());
        }
    }

    /// Adds lines as one block.
    pub(super) fn lines(&mut self, lines: impl IntoIterator<Item = String>) {
        self.add(lines.into_iter().collect::<Vec<_>>().join("\n"));
    }

    /// Adds a table. Each cell becomes one line.
    pub(super) fn table<const N: usize>(
        &mut self,
        head: [&str; N],
        rows: impl IntoIterator<Item = [String; N]>,
    ) {
        let line = |cells: [String; N]| {
            let cells = cells.map(|cell| one_line(&cell).replace('|', r"\|"));
            format!("| {} |", cells.join(" | "))
        };
        let mut lines = vec![line(head.map(str::to_owned)), format!("{}|", "|---".repeat(N))];
        lines.extend(rows.into_iter().map(line));
        self.lines(lines);
    }

    /// Checks the committed page with this file name.
    #[track_caller]
    pub(super) fn check(self, name: &str) {
        let text = format!("{}\n", self.blocks.join("\n\n"));
        for event in Parser::new_ext(&text, Options::ENABLE_TABLES) {
            if let Event::Html(tag) | Event::InlineHtml(tag) = event {
                assert!(tag.starts_with("<!--"), "{name}: a browser would hide {tag}");
            }
        }
        generated::check(&format!("broker/docs/reference/{name}"), &text);
    }
}

/// A link to the heading that consists of `text` as code.
pub(super) fn link(text: &str) -> String {
    let is_kept = |c: &char| c.is_alphanumeric() || "_- ".contains(*c);
    let anchor: String = text.to_lowercase().chars().filter(is_kept).collect();
    format!("[`{text}`](#{})", anchor.replace(' ', "-"))
}

/// Converts a help text or doc comment to paragraphs. Fenced code blocks stay as they are.
pub(super) fn paragraphs(text: &str) -> Vec<String> {
    let mut blocks = Vec::new();
    for (index, part) in text.split("```").enumerate() {
        if index % 2 == 1 {
            blocks.push(format!("```{part}```"));
        } else {
            let filled = part.split("\n\n").filter(|paragraph| !paragraph.trim().is_empty());
            blocks.extend(filled.map(sentences));
        }
    }
    blocks
}

/// Converts a paragraph, and ends it with a period.
fn sentences(text: &str) -> String {
    let text = prose(text);
    if text.ends_with(['.', ':', '…']) { text } else { format!("{text}.") }
}

/// Converts plain text with code spans to one line of Markdown. Flags, URLs, identifiers and quoted
/// values become code, because smart punctuation would change their hyphens and quotes.
pub(super) fn prose(text: &str) -> String {
    let text = one_line(text);
    let pieces = text.split('`').enumerate();
    pieces
        .map(|(index, piece)| if index % 2 == 1 { format!("`{piece}`") } else { quotes(piece) })
        .collect()
}

fn quotes(text: &str) -> String {
    if let Some((before, rest)) = text.split_once(" '")
        && let Some((quoted, after)) = rest.split_once('\'')
    {
        return format!("{} `'{quoted}'`{}", words(before), quotes(after));
    }
    words(text)
}

fn words(text: &str) -> String {
    text.split(' ').map(word).collect::<Vec<_>>().join(" ")
}

fn word(text: &str) -> String {
    let core = text.trim_start_matches('(').trim_end_matches(['.', ',', ';', ':', ')']);
    let is_code = ["--", "://", "_", "*", "<", "~", "=", ".."].iter().any(|s| core.contains(s));
    if is_code {
        text.replacen(core, &format!("`{core}`"), 1)
    } else {
        text.replace('\\', r"\\").replace('[', r"\[")
    }
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn placeholders_flags_and_quotes_survive_rendering() {
    let text = "Set <NAME> (--on), a module's `a b`, or\n'x * y > 1'; see [this](that).";
    let markdown = prose(text);
    let expected = r"Set `<NAME>` (`--on`), a module's `a b`, or `'x * y > 1'`; see \[this](that).";
    assert_eq!(markdown, expected);
    let mut events = Parser::new(&markdown);
    assert!(events.any(|event| event == Event::Code("<NAME>".into())));
}

#[test]
fn a_table_cell_is_one_line_without_bare_pipes() {
    let mut page = Page { blocks: Vec::new() };
    page.table(["Key"], [["`a|b`\n\nc".to_owned()]]);
    assert_eq!(page.blocks, ["| Key |\n|---|\n| `a\\|b` c |"]);
}

#[test]
fn a_link_has_the_anchor_of_its_heading() {
    assert_eq!(link("logmill topic ls"), "[`logmill topic ls`](#logmill-topic-ls)");
    assert_eq!(link("[module.deploy]"), "[`[module.deploy]`](#moduledeploy)");
}
