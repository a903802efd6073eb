//! Recognizes the source code positions that the module SDKs append to error messages, such as
//! `(app.py:17)`.

/// Returns whether `text` is a source file and a line, such as `app.py:17`, optionally with a
/// column.
#[must_use]
pub fn is_source_position(text: &str) -> bool {
    const EXTENSIONS: [&str; 8] = ["py", "ts", "mts", "js", "mjs", "cjs", "rs", "go"];
    let Some((file, line)) = text.split_once(':') else { return false };
    let is_source_file =
        file.rsplit_once('.').is_some_and(|(_, extension)| EXTENSIONS.contains(&extension));
    is_source_file && line.starts_with(|character: char| character.is_ascii_digit())
}

/// Splits a line such as `KeyError: 'amount' (app.py:17)` into its message and its position.
/// Returns `None` if it does not end with a position.
#[must_use]
pub fn split_source_position(line: &str) -> Option<(&str, &str)> {
    line.strip_suffix(')')?.rsplit_once(" (").filter(|(_, position)| is_source_position(position))
}

/// Returns a module's error message without its source position and stack trace, which change with
/// every edit of the module.
#[must_use]
pub fn without_source_positions(detail: &str) -> String {
    let (first, rest) = detail.split_at(detail.lines().next().map_or(0, str::len));
    match split_source_position(first) {
        // A Rust error has no stack trace, so its other lines are part of the message.
        Some((message, position)) if position.contains(".rs:") => format!("{message}{rest}"),
        Some((message, _)) => message.to_owned(),
        None => detail.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_positions_and_stack_traces_are_removed() {
        for (detail, expected) in [
            ("no rate (yet) (src/lib.rs:4)", "no rate (yet)"),
            ("no rate (src/lib.rs:4)\n  for EUR", "no rate\n  for EUR"),
            ("KeyError: 'a' (app.py:7)\n  File \"app.py\", line 7", "KeyError: 'a'"),
            ("no rate (at 12:30)\nfor EUR", "no rate (at 12:30)\nfor EUR"),
            ("", ""),
        ] {
            assert_eq!(without_source_positions(detail), expected);
        }
    }
}
