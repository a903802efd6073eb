//! Extracts the links, anchors and code blocks of Markdown files.

use std::collections::HashSet;

use pulldown_cmark::{BrokenLink, CodeBlockKind, Event, LinkType, Options, Parser, Tag, TagEnd};

/// The extensions of both GitHub and mdBook.
const COMMON: Options = Options::ENABLE_TABLES
    .union(Options::ENABLE_FOOTNOTES)
    .union(Options::ENABLE_STRIKETHROUGH)
    .union(Options::ENABLE_TASKLISTS);

/// A program that renders Markdown.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Renderer {
    GitHub,
    MdBook,
}

/// A code block.
pub(crate) struct Block {
    /// Empty if the block names none.
    pub(crate) language: String,
    /// The line on which `text` starts.
    pub(crate) line: usize,
    pub(crate) text: String,
    /// The HTML comments directly before it.
    pub(crate) directives: String,
}

fn line_at(text: &str, offset: usize) -> usize {
    text[..offset].matches('\n').count() + 1
}

fn attribute_values<'a>(html: &'a str, name: &str) -> Vec<&'a str> {
    let start = format!(" {name}=\"");
    html.split(&start).skip(1).filter_map(|rest| rest.split('"').next()).collect()
}

/// The targets of links and images, with their lines. That of an undefined reference is `[name]`.
pub(crate) fn links(text: &str) -> Vec<(usize, String)> {
    let undefined = |link: BrokenLink<'_>| {
        // Brackets alone are ordinary text.
        let is_link = link.link_type != LinkType::Shortcut;
        is_link.then(|| (format!("[{}]", link.reference).into(), "".into()))
    };
    let parser = Parser::new_with_broken_link_callback(text, COMMON, Some(undefined));
    let mut links = Vec::new();
    for (event, range) in parser.into_offset_iter() {
        let mut add = |target: &str| links.push((line_at(text, range.start), target.to_owned()));
        match event {
            Event::Start(Tag::Link { link_type: LinkType::Email, .. }) => {}
            Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                add(&dest_url);
            }
            Event::Html(html) | Event::InlineHtml(html) => {
                ["href", "src"].iter().flat_map(|name| attribute_values(&html, name)).for_each(add);
            }
            _ => {}
        }
    }
    links
}

/// The anchors of a rendered file. The renderers derive them from a heading's text in the same way,
/// but mdBook first turns `--` into a dash, and honors `{#id}`.
pub(crate) fn anchors(text: &str, renderer: Renderer) -> HashSet<String> {
    let options = match renderer {
        Renderer::GitHub => COMMON,
        Renderer::MdBook => {
            COMMON | Options::ENABLE_SMART_PUNCTUATION | Options::ENABLE_HEADING_ATTRIBUTES
        }
    };
    let mut anchors = HashSet::new();
    let mut title = String::new();
    let mut explicit = None;
    for event in Parser::new_ext(text, options) {
        match event {
            Event::Start(Tag::Heading { id, .. }) => {
                title.clear();
                explicit = id.map(|id| id.to_string());
            }
            Event::Text(part) | Event::Code(part) => title.push_str(&part),
            Event::End(TagEnd::Heading(_)) => {
                let base = explicit.take().unwrap_or_else(|| slug(&title));
                let numbered = (1..=anchors.len()).map(|number| format!("{base}-{number}"));
                let mut candidates = std::iter::once(base.clone()).chain(numbered);
                let unused = candidates.find(|anchor| !anchors.contains(anchor));
                anchors.extend(unused);
            }
            Event::Html(html) | Event::InlineHtml(html) => {
                anchors.extend(attribute_values(&html, "id").into_iter().map(str::to_owned));
            }
            _ => {}
        }
    }
    anchors
}

fn slug(title: &str) -> String {
    let hyphenated = title.trim().to_lowercase().replace(' ', "-");
    hyphenated.chars().filter(|&c| c.is_alphanumeric() || c == '-' || c == '_').collect()
}

/// The fenced and indented code blocks.
pub(crate) fn blocks(text: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut open = None;
    let mut directives = String::new();
    for (event, range) in Parser::new_ext(text, COMMON).into_offset_iter() {
        match (event, &mut open) {
            (Event::Start(Tag::CodeBlock(kind)), _) => {
                let start = line_at(text, range.start);
                let (language, line) = match kind {
                    CodeBlockKind::Fenced(language) => (language.to_string(), start + 1),
                    CodeBlockKind::Indented => (String::new(), start),
                };
                let directives = std::mem::take(&mut directives);
                open = Some(Block { language, line, text: String::new(), directives });
            }
            (Event::Text(part), Some(block)) => block.text.push_str(&part),
            (Event::End(TagEnd::CodeBlock), _) => blocks.extend(open.take()),
            (Event::Html(html), _) => directives.push_str(&html),
            (Event::Text(_), None) => directives.clear(),
            _ => {}
        }
    }
    blocks
}
