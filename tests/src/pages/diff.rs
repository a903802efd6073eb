//! Applies the `diff` blocks of pages, which have no line numbers.

use std::io;

/// Applies each hunk at the only place where its old lines are. Hunks are separated by lines that
/// start with `@@`. A hunk that has only additions is appended.
pub(super) fn apply(text: &str, diff: &str) -> io::Result<String> {
    let mut lines: Vec<&str> = text.lines().collect();
    let diff: Vec<&str> = diff.lines().collect();
    for hunk in diff.split(|line| line.starts_with("@@")) {
        let mut old = Vec::new();
        let mut new = Vec::new();
        for line in hunk {
            match line.split_at_checked(1).unwrap_or((" ", line)) {
                ("-", removed) => old.push(removed),
                ("+", added) => new.push(added),
                (" ", context) => {
                    old.push(context);
                    new.push(context);
                }
                _ => {
                    let message = format!("{line:?} must start with a space, `+` or `-`");
                    return Err(io::Error::other(message));
                }
            }
        }
        let starts: Vec<usize> = match old.is_empty() {
            true => vec![lines.len()],
            false => (0..lines.len()).filter(|&start| lines[start..].starts_with(&old)).collect(),
        };
        let [start] = starts[..] else {
            return Err(io::Error::other(format!(
                "expected these lines once, but found them {} times:\n{}\n--- file\n{text}",
                starts.len(),
                old.join("\n")
            )));
        };
        lines.splice(start..start + old.len(), new);
    }
    Ok(lines.join("\n") + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hunk_applies_at_exactly_one_place() {
        let text = "a\nx\n\nb\nx\n";
        assert_eq!(apply(text, "\n b\n-x\n+y\n@@\n+z\n").unwrap(), "a\nx\n\nb\ny\nz\n");
        for (diff, expected) in [("-x\n", "2 times"), ("-q\n", "0 times"), ("a\n", "must start")] {
            assert!(apply(text, diff).unwrap_err().to_string().contains(expected), "{diff}");
        }
    }
}
