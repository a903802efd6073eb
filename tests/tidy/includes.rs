//! Keeps each code block with an `include` directive equal to its part of a source file.

use logmill_tests::generated;

use super::repository::{Repository, TextFile};

/// Returns the invalid directives. Panics with a diff if a page is stale, except in `cargo bless`.
pub(crate) fn check(repository: &Repository) -> Vec<String> {
    let mut violations = Vec::new();
    for page in repository.files.iter().filter(|file| file.is_markdown()) {
        match inline(repository, page) {
            // Another test may have regenerated the page since it was read, and blessing would undo that.
            Ok(text) if text == page.text => {}
            Ok(text) => generated::check(&page.path, &text),
            Err(violation) => violations.push(violation),
        }
    }
    violations
}

/// The text of a page with the current snippets, or its first violation.
fn inline(repository: &Repository, page: &TextFile) -> Result<String, String> {
    let mut text = String::new();
    let mut lines = page.text.split_inclusive('\n').zip(1_usize..);
    while let Some((line, number)) = lines.next() {
        let fail = |problem: &str| format!("{}:{number}: {problem}", page.path);
        text.push_str(line);
        if !line.trim_start().starts_with("<!-- include:") && !line.contains("{{#include") {
            continue;
        }
        let (path, anchor) = parse_directive(line).ok_or_else(|| {
            fail("write `<!-- include: PATH#NAME -->`, unindented, before a code block")
        })?;
        let source =
            repository.file(path).ok_or_else(|| fail(&format!("{path} does not exist")))?;
        let snippet = find_snippet(&source.text, anchor).ok_or_else(|| {
            fail(&format!("{path} lacks `ANCHOR: {anchor}` or `ANCHOR_END: {anchor}`"))
        })?;
        let opening = lines.next().filter(|(next, _)| next.starts_with("```"));
        let closing = lines.find(|(next, _)| next.starts_with("```"));
        let (Some((fence, _)), Some(("```\n", _))) = (opening, closing) else {
            return Err(fail("expected a closed code block on the next line"));
        };
        text.extend([fence, snippet, "```\n"]);
    }
    Ok(text)
}

fn parse_directive(line: &str) -> Option<(&str, &str)> {
    line.trim_end().strip_prefix("<!-- include: ")?.strip_suffix(" -->")?.split_once('#')
}

/// The lines between the two comments of an anchor.
fn find_snippet<'a>(source: &'a str, anchor: &str) -> Option<&'a str> {
    let (_, rest) = source.split_once(&format!("ANCHOR: {anchor}\n"))?;
    let (snippet, _) = rest.split_once(&format!("ANCHOR_END: {anchor}\n"))?;
    Some(snippet.trim_end_matches(|c: char| c != '\n'))
}

#[test]
fn snippets_are_inlined_and_invalid_directives_are_found() {
    let source = "# ANCHOR: open\n# ANCHOR: one\n  new\n  # ANCHOR_END: one\n";
    let repository = Repository { root: ".".into(), files: vec![TextFile::new("a.py", source)] };
    let update = |text: &str| inline(&repository, &TextFile::new("a.md", text));
    let page = "Before\n<!-- include: a.py#one -->\n```python\nold\n```\nAfter\n";
    assert_eq!(update(page).unwrap(), page.replace("old", "  new"));
    for (old, new, expected) in [
        ("a.py", "b.py", "a.md:2: b.py does not exist"),
        ("#one", "#on", "a.md:2: a.py lacks `ANCHOR: on`"),
        ("#one", "#open", "a.md:2: a.py lacks"),
        ("#one", "", "a.md:2: write `<!-- include"),
        ("```python", "Text", "a.md:2: expected a closed code block"),
        ("```\n", "```sh\n", "a.md:2: expected a closed code block"),
        ("After", "{{#include a.py:one}}", "a.md:6: write `<!-- include"),
    ] {
        let violation = update(&page.replace(old, new)).unwrap_err();
        assert!(violation.starts_with(expected), "{violation}");
    }
}
