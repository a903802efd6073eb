//! Every internal topic and every kind of file declares how an erasure treats it.
//!
//! The declarations are the tables of `broker/internals/erasure.md`. The other tests of erasure
//! pass all files and objects that they find to [`assert_declared`].

use std::fs::File;

use flate2::read::GzDecoder;
use logmill_tests::remains::Stored;
use logmill_tests::repository;

const PAGE: &str = "broker/internals/erasure.md";
/// The files that the test harness puts in a data directory.
const HARNESS_FILES: [&str; 2] = ["broker.toml", logmill_tests::kill_at::ARMED];

/// Lists the names in backticks in the first column of the table under a heading, for each row that
/// describes a treatment.
fn declarations(heading: &str) -> Vec<String> {
    let page = std::fs::read_to_string(repository().join(PAGE)).unwrap();
    let (_, section) =
        page.split_once(&format!("\n### {heading}\n")).expect("the page has the heading");
    let section = section.split("\n#").next().unwrap();

    let mut names = Vec::new();
    for row in section.lines().filter(|line| line.starts_with("| `")) {
        let cells = Vec::from_iter(row.trim_matches('|').split('|').map(str::trim));
        assert!(cells.iter().all(|cell| !cell.is_empty()), "{PAGE} has an incomplete row: {row}");
        names.extend(cells[0].split('`').skip(1).step_by(2).map(str::to_owned));
    }
    names
}

/// Whether a path matches a pattern, in which `*` stands for any part of one name, and a final `…`
/// for anything.
fn matches(pattern: &str, path: &str) -> bool {
    let Some((before, after)) = pattern.split_once('*') else {
        return pattern.strip_suffix('…').map_or(pattern == path, |start| path.starts_with(start));
    };
    let Some(rest) = path.strip_prefix(before) else { return false };
    let name_bytes = rest.find('/').unwrap_or(rest.len());
    (0..=name_bytes).any(|skipped| rest.get(skipped..).is_some_and(|rest| matches(after, rest)))
}

fn assert_paths_declared<'a>(paths: impl Iterator<Item = &'a str>) {
    let patterns = declarations("Files and objects");
    let is_declared = |path: &str| {
        // Each shard of a cluster has its own directory, with the same kinds of files.
        let in_shard = path.strip_prefix("shards/").and_then(|rest| Some(rest.split_once('/')?.1));
        let path = in_shard.map_or(path, |rest| rest.strip_prefix("objects/").unwrap_or(rest));
        HARNESS_FILES.contains(&path) || patterns.iter().any(|pattern| matches(pattern, path))
    };
    let undeclared = Vec::from_iter(paths.filter(|path| !is_declared(path)));
    assert!(undeclared.is_empty(), "declare in {PAGE} how an erasure treats {undeclared:#?}");
}

/// Checks that the page declares each of these files of a data directory, or objects of a bucket.
pub(super) fn assert_declared(stored: &Stored) {
    assert_paths_declared(stored.keys().map(String::as_str));
}

/// Expands to the names in the table of internal topics.
macro_rules! topic_names {
    ($($group:ident { $($(#[$doc:meta])* $id:literal $constant:ident $name:literal $($field:ident)* $(: $value:tt)?,)* })*) => {
        [$($($name,)*)*]
    };
}

#[test]
fn each_internal_topic_declares_how_an_erasure_treats_it() {
    let mut topics = logmill_model::internal_topics!(topic_names);
    topics.sort_unstable();
    let mut declared = declarations("Internal topics");
    declared.sort_unstable();
    assert_eq!(declared, topics, "the table in {PAGE} must have one row for each internal topic");
}

/// The golden data uses every feature that stores anything.
#[test]
fn each_file_of_the_golden_data_declares_how_an_erasure_treats_it() {
    let file = File::open(logmill_tests::golden::archive(logmill_log::FORMAT_VERSION)).unwrap();
    let mut archive = tar::Archive::new(GzDecoder::new(file));
    let mut paths = Vec::new();
    for entry in archive.entries().unwrap().map(Result::unwrap) {
        let path = entry.path().unwrap().to_str().unwrap().to_owned();
        // The files next to the directories only describe them.
        if let Some((_, inner)) = path.split_once('/') {
            let in_backup = inner.strip_prefix("shard-").and_then(|rest| rest.split_once('/'));
            paths.push(in_backup.map_or(inner, |(_, in_shard)| in_shard).to_owned());
        }
    }
    assert!(paths.len() > 10, "{paths:?}");
    assert_paths_declared(paths.iter().map(String::as_str));
}
