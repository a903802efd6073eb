//! Keeps committed files equal to what the code generates.

use std::fs;
use std::io::ErrorKind;

use similar::TextDiff;

use crate::repository;

/// The maximum number of diff lines in a failure message.
const DIFF_LINES_MAX: usize = 80;

/// Asserts that the file at `path`, relative to the repository, has this `content`. With
/// `LOGMILL_BLESS=1`, writes the file instead.
///
/// # Panics
/// If the file is missing or differs; the message has the difference.
#[track_caller]
pub fn check(path: &str, content: &str) {
    let file = repository().join(path);
    let committed = match fs::read_to_string(&file) {
        Ok(text) => Some(text),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => panic!("cannot read {path}: {error}"),
    };
    let Some(problem) = drift(committed.as_deref(), content) else { return };
    assert!(
        is_blessing(),
        "{path} {problem}\nThe file is generated: edit its source, then run `cargo bless` (or this \
         test with LOGMILL_BLESS=1) and commit the result."
    );
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(&file, content).unwrap();
}

/// Whether generated files are to be rewritten instead of checked.
#[must_use]
pub fn is_blessing() -> bool {
    match std::env::var_os("LOGMILL_BLESS") {
        Some(value) if value == "1" => true,
        Some(value) if value != "0" => panic!("LOGMILL_BLESS must be 0 or 1, got {value:?}"),
        _ => false,
    }
}

/// Describes how the committed text differs from the generated one, if it does.
fn drift(committed: Option<&str>, generated: &str) -> Option<String> {
    let Some(committed) = committed else { return Some("is missing.".to_owned()) };
    if committed == generated {
        return None;
    }
    let diff = TextDiff::from_lines(committed, generated);
    let diff = diff.unified_diff().context_radius(1).header("committed", "generated").to_string();
    let shown = diff.lines().take(DIFF_LINES_MAX).collect::<Vec<_>>().join("\n");
    Some(match diff.lines().count().saturating_sub(DIFF_LINES_MAX) {
        0 => format!("is out of date:\n{shown}"),
        omitted => format!("is out of date:\n{shown}\n({omitted} more lines)"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drift_is_reported_as_a_bounded_diff() {
        assert_eq!(drift(Some("a\n"), "a\n"), None);
        assert_eq!(drift(None, "").unwrap(), "is missing.");
        assert!(drift(Some("a\nb\n"), "a\nc\n").unwrap().ends_with("\n a\n-b\n+c"));
        let long = drift(Some("a\n"), &"b\n".repeat(1000)).unwrap();
        assert!(long.ends_with("more lines)") && long.lines().count() < 100, "{long}");
    }
}
