//! The files of a scenario.

use std::path::PathBuf;

use logmill_tests::repository;
use serde_json::Value;

pub(super) struct Scenario {
    pub(super) dir: PathBuf,
    pub(super) settings: Value,
    pub(super) steps: Vec<Value>,
    /// The results, each with the `line` of its step.
    pub(super) expected: Vec<Value>,
}

impl Scenario {
    pub(super) fn all() -> Vec<Self> {
        let entries = std::fs::read_dir(repository().join("tests/scenarios")).unwrap();
        let mut dirs: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        dirs.retain(|dir| dir.join("settings.json").exists());
        dirs.sort();
        assert!(!dirs.is_empty());
        dirs.into_iter().map(|dir| Self::read(dir, "expected.ndjson")).collect()
    }

    /// Reads the scenario in a directory, whose file `expected` has the results.
    pub(super) fn read(dir: PathBuf, expected: &str) -> Self {
        let read = |name| std::fs::read_to_string(dir.join(name)).unwrap();
        Self {
            settings: serde_json::from_str(&read("settings.json")).unwrap(),
            steps: parse_lines(&read("test.ndjson")),
            expected: parse_lines(&read(expected)),
            dir,
        }
    }

    pub(super) fn name(&self) -> &str {
        self.dir.file_name().unwrap().to_str().unwrap()
    }
}

/// Parses a JSON value from each line, without the texts of errors.
pub(super) fn parse_lines(text: &str) -> Vec<Value> {
    let mut lines: Vec<_> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    lines.iter_mut().for_each(remove_error_texts);
    lines
}

fn remove_error_texts(value: &mut Value) {
    if value["reason"].as_str().is_some_and(|reason| reason.starts_with("error: ")) {
        value["reason"] = "error".into();
    }
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_error_texts),
        Value::Object(fields) => fields.values_mut().for_each(remove_error_texts),
        _ => {}
    }
}
