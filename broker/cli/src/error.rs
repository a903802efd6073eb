//! Command errors: their stderr message and exit code.

use std::fmt::Display;

use logmill_client::ErrorCode;

use crate::terminal::escaped;

/// A failure with a dedicated exit code. Any other error exits with 1.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The command line is invalid.
    #[error("{0}")]
    Usage(String),
    /// The user did not confirm a destructive action at its prompt.
    #[error("canceled; nothing was changed")]
    Declined,
    /// The command ran, and the answer is no, as when a test or check fails. Holds the message.
    #[error("{0}")]
    Negative(String),
    /// The command ran and the answer is no, as for [`Negative`](Self::Negative), but its output
    /// has already reported that.
    #[error("the result is negative")]
    NegativeShown,
    /// `logmill replay --apply` has repaired what it can, and its output has listed what remains.
    #[error("the repair is incomplete")]
    Incomplete,
    /// `logmill erase` has erased the keys from the named topics, but others that these feed have or
    /// may have them. Holds the description of those.
    #[error("the erasure is incomplete: {0}")]
    KeysRemain(String),
    /// Help or the version was printed, and this is clap's exit code.
    #[error("help was printed")]
    HelpShown(u8),
    /// The reader closed stdout, as in `logmill consume … | head`.
    #[error("stdout was closed")]
    StdoutClosed,
}

/// Creates the error for an invalid command line, which exits with code 2.
pub(crate) fn usage(what: impl Display) -> anyhow::Error {
    Failure::Usage(what.to_string()).into()
}

/// Returns the exit code: 1 failure, 2 usage error or missing confirmation, 3 negative result, 4 incomplete
/// repair or erasure. A closed stdout is a success.
pub(crate) fn exit_code(error: &anyhow::Error) -> u8 {
    let code = error.downcast_ref::<logmill_client::Error>().and_then(logmill_client::Error::code);
    match error.downcast_ref() {
        None if code == Some(ErrorCode::ConfirmationRequired) => 2,
        None => 1,
        Some(Failure::Usage(_) | Failure::Declined) => 2,
        Some(Failure::Negative(_) | Failure::NegativeShown) => 3,
        Some(Failure::Incomplete | Failure::KeysRemain(_)) => 4,
        Some(Failure::HelpShown(code)) => *code,
        Some(Failure::StdoutClosed) => 0,
    }
}

/// Returns the line to print on stderr: the error, and those of its causes that its text does not
/// already include. Returns `None` if the output has already reported the outcome, or stdout was
/// closed.
pub(crate) fn message(error: &anyhow::Error) -> Option<String> {
    if let Some(Failure::HelpShown(_) | Failure::NegativeShown | Failure::StdoutClosed) =
        error.downcast_ref()
    {
        return None;
    }

    let mut text = String::new();
    for cause in error.chain() {
        let cause = match cause.downcast_ref() {
            Some(client_error) => client_message(client_error),
            None => cause.to_string(),
        };
        if text.is_empty() {
            text = cause;
        } else if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }

    let lines = text.split('\n').map(str::trim).filter(|line| !line.is_empty());
    Some(escaped(&lines.collect::<Vec<_>>().join(" ")).into_owned())
}

/// Formats a client error: the documented name of its code, then the broker's message. The name is
/// omitted if the message already starts with it.
pub(crate) fn client_message(error: &logmill_client::Error) -> String {
    without_index(&match error {
        logmill_client::Error::Rejected { code, text, .. }
            if text.starts_with(&code.to_string()) =>
        {
            text.clone()
        }
        other => other.to_string(),
    })
}

/// Replaces `record 3` by `the record` in an error text. The index in a batch means nothing to the
/// user, since commands send single records and the client batches them.
fn without_index(text: &str) -> String {
    let mut parts = text.split("record ");
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let after_digits = part.trim_start_matches(|character: char| character.is_ascii_digit());
        if after_digits.len() < part.len() {
            result.push_str("the record");
            result.push_str(after_digits);
        } else {
            result.push_str("record ");
            result.push_str(part);
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_one_line_with_its_causes() {
        let cause = anyhow::anyhow!("first\n  second\n\n").context("reading x");
        assert_eq!(message(&cause).unwrap(), "reading x: first second");
        let untrusted = anyhow::anyhow!("refused: \u{1b}]0;x\u{7}");
        assert_eq!(message(&untrusted).unwrap(), "refused: \\u{1b}]0;x\\u{7}");
    }

    #[test]
    fn a_cause_that_the_error_includes_is_not_repeated() {
        let error = anyhow::anyhow!("no space").context("cannot write x: no space; free some");
        assert_eq!(message(&error).unwrap(), "cannot write x: no space; free some");
    }

    #[test]
    fn rejection_names_its_code_once() {
        let rejected = |code, text: &str| logmill_client::Error::Rejected {
            code,
            index: None,
            impacts: Vec::new(),
            retryable: false,
            no_side_effects: true,
            text: text.to_owned(),
        };
        for (code, text, expected) in [
            (
                ErrorCode::TopicExists,
                "topic t already exists",
                "topic exists: topic t already exists",
            ),
            (ErrorCode::ModuleRejected, "module refused: no wasm", "module refused: no wasm"),
            (ErrorCode::Internal, "", "internal: "),
            (
                ErrorCode::RecordTooLarge,
                "record 3 has 9 bytes",
                "record too large: the record has 9 bytes",
            ),
            (ErrorCode::BadRequest, "a record of 9 bytes", "bad request: a record of 9 bytes"),
        ] {
            assert_eq!(client_message(&rejected(code, text)), expected);
        }
    }

    #[test]
    fn exit_codes_are_the_documented_ones() {
        for (failure, code) in [
            (Failure::StdoutClosed.into(), 0),
            (anyhow::anyhow!("x"), 1),
            (usage("x"), 2),
            (Failure::Declined.into(), 2),
            (Failure::Negative("x".into()).into(), 3),
        ] {
            assert_eq!(exit_code(&failure), code);
        }
    }
}
