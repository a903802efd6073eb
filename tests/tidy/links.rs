//! Checks the links of all Markdown files, and the boundaries of the book.

use super::markdown::{self, Renderer};
use super::repository::{BOOK, Repository, TextFile};

const SUMMARY: &str = "broker/docs/SUMMARY.md";

pub(crate) fn broken(repository: &Repository) -> Vec<String> {
    let included = included_files(repository);
    let mut violations = Vec::new();
    for file in repository.files.iter().filter(|file| file.is_markdown()) {
        for (line, target) in markdown::links(&file.text) {
            if let Some(problem) = problem(repository, file, included.contains(&file.path), &target)
            {
                violations.push(format!("{}:{line}: {target} {problem}", file.path));
            }
        }
    }
    violations
}

fn problem(
    repository: &Repository,
    file: &TextFile,
    is_included: bool,
    target: &str,
) -> Option<String> {
    if ["https://", "http://", "mailto:"].iter().any(|scheme| target.starts_with(scheme)) {
        return None;
    }
    let (relative, anchor) = target.split_once('#').unwrap_or((target, ""));
    let Some(path) = resolve(&file.path, relative).filter(|path| repository.exists(path)) else {
        return Some("does not exist".to_owned());
    };
    let is_published =
        path.starts_with(BOOK) && path != SUMMARY && repository.root.join(&path).is_file();
    let is_replaced = included_targets(file).any(|included| included == target);
    if file.path.starts_with(BOOK) && !is_published && !is_replaced {
        return Some("is not part of the book; name it in backticks".to_owned());
    }
    if is_included && !relative.is_empty() {
        return Some("breaks where the book includes this file; name it in backticks".to_owned());
    }
    if anchor.is_empty() {
        return None;
    }
    let Some(linked) = repository.file(&path).filter(|linked| linked.is_markdown()) else {
        return Some("has an anchor, but is not a Markdown file".to_owned());
    };
    let renderers: &[Renderer] = match is_included || path.starts_with(BOOK) {
        true => &[Renderer::GitHub, Renderer::MdBook],
        false => &[Renderer::GitHub],
    };
    let lacks =
        |renderer: &&Renderer| !markdown::anchors(&linked.text, **renderer).contains(anchor);
    renderers.iter().find(lacks).map(|renderer| format!("matches no heading in {renderer:?}"))
}

/// The path from the root that `relative` means in the file `from`, unless it leaves the repository.
fn resolve(from: &str, relative: &str) -> Option<String> {
    if relative.starts_with('/') {
        return None;
    }
    let mut parts: Vec<&str> = from.split('/').collect();
    if !relative.is_empty() {
        parts.pop();
    }
    for part in relative.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()?),
            name => parts.push(name),
        }
    }
    Some(parts.join("/"))
}

/// The files that pages of the book include.
fn included_files(repository: &Repository) -> Vec<String> {
    let pages = repository.files.iter().filter(|file| file.is_page());
    pages
        .flat_map(|page| included_targets(page).filter_map(|target| resolve(&page.path, target)))
        .collect()
}

/// The targets of the links that `broker/docs/assets/include.py` replaces with their documents.
fn included_targets(page: &TextFile) -> impl Iterator<Item = &str> {
    page.text.lines().filter_map(|line| {
        let (_, target) = line.strip_prefix("Read this page in [")?.split_once("](")?;
        target.strip_suffix(").")
    })
}

/// mdBook omits a page that its summary lacks.
pub(crate) fn unlisted_pages(repository: &Repository) -> Vec<String> {
    let summary = repository.file(SUMMARY).expect("the book has a summary");
    let links = markdown::links(&summary.text);
    let listed: Vec<_> = links.iter().filter_map(|(_, target)| resolve(SUMMARY, target)).collect();
    let in_book = |file: &&TextFile| file.is_markdown() && file.path.starts_with(BOOK);
    let pages = repository.files.iter().filter(in_book);
    pages
        .filter(|page| page.path != SUMMARY && !listed.contains(&page.path))
        .map(|page| format!("{}: is not in {SUMMARY}", page.path))
        .collect()
}

pub(crate) fn source_files(repository: &Repository) -> Vec<String> {
    let is_source = |word: &&str| {
        // The reader's own crates have these files too.
        let is_common = matches!(
            word.trim_start_matches("src/"),
            "lib.rs" | "main.rs" | "build.rs" | "tests.rs"
        );
        let end = format!("/{word}");
        let is_named = |file: &TextFile| {
            file.path.starts_with("broker/") && (file.path == *word || file.path.ends_with(&end))
        };
        word.ends_with(".rs") && !is_common && repository.files.iter().any(is_named)
    };
    let mut violations = Vec::new();
    for page in repository.files.iter().filter(|file| file.is_page()) {
        for (line, number) in page.text.lines().zip(1..) {
            let words = line.split(|c: char| !c.is_alphanumeric() && !"/._-".contains(c));
            for word in words.map(|word| word.trim_end_matches('.')).filter(is_source) {
                violations.push(format!("{}:{number}: names the source file {word}", page.path));
            }
        }
    }
    violations
}

#[test]
fn broken_links_are_found() {
    let repository = Repository::read();
    let violations = |text: &str| {
        let page = TextFile::new("broker/docs/README.md", text);
        let headings = "# A `b.c`\n# A `b.c`\n# With --flag\n<a id=\"own\"></a>\n";
        let files = vec![page, TextFile::new("broker/docs/install.md", headings)];
        broken(&Repository { root: repository.root.clone(), files }).concat()
    };
    let valid = "# Top\n[a](#top) [b](install.md#a-bc) [c](../docs/install.md#a-bc-1) \
                 [d](install.md#own) [e](https://example.com) [f] `[g](none.md)`";
    assert_eq!(violations(valid), "");
    assert_eq!(violations("Read this page in [a](../ARCHITECTURE.md)."), "");
    for (text, expected) in [
        ("\n[a](none.md)", "README.md:2: none.md does not exist"),
        ("![a](none.png)", "does not exist"),
        ("<img src=\"none.png\">", "does not exist"),
        ("[a][undefined]", "does not exist"),
        ("[a](/install.md)", "does not exist"),
        ("[a](../ARCHITECTURE.md)", "is not part of the book"),
        ("Read this page in [a](../none.md).", "does not exist"),
        ("[a](concepts)", "is not part of the book"),
        ("[a](#none)", "matches no heading in GitHub"),
        ("[a](install.md#a-bc-2)", "matches no heading in GitHub"),
        ("[a](install.md#with---flag)", "matches no heading in MdBook"),
    ] {
        assert!(violations(text).contains(expected), "{text}: {}", violations(text));
    }
}

#[test]
fn unlisted_pages_and_source_files_are_found() {
    let files = vec![
        TextFile::new(SUMMARY, "- [B](b.md)"),
        TextFile::new("broker/docs/a.md", "`src/lib.rs`, docs.rs, and `log/src/lanes.rs`."),
        TextFile::new("broker/docs/b.md", ""),
        TextFile::new("broker/internals/c.md", "`lanes.rs`"),
        TextFile::new("broker/storage/log/src/lanes.rs", ""),
        TextFile::new("broker/storage/log/src/lib.rs", ""),
    ];
    let repository = Repository { root: ".".into(), files };
    assert_eq!(unlisted_pages(&repository), [format!("broker/docs/a.md: is not in {SUMMARY}")]);
    let expected = "broker/docs/a.md:1: names the source file log/src/lanes.rs";
    assert_eq!(source_files(&repository), [expected]);
}
