//! Runs the user's program, such as `jq`, that computes the new value of a dead letter.

use std::process::Stdio;

use anyhow::Context as _;
use bytes::Bytes;
use logmill_model::limits::VALUE_BYTES_MAX;
use serde::de::IgnoredAny;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;

use crate::json_diff::{is_same_json, rounded_integer};
use crate::{Result, usage};

/// The number of bytes of the program's stderr that are kept to explain its failure.
const STDERR_BYTES_MAX: usize = 1024;

/// A program with its arguments, which reads a value on stdin and prints the new one.
pub(super) struct Program {
    name: String,
    arguments: Vec<String>,
}

/// What a program has made of one value.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Transformed {
    /// The program has printed this new value.
    Changed(Bytes),
    /// The program has printed the same bytes, or the same JSON in another layout.
    Unchanged,
    /// The program has printed nothing, as `jq` does for a value that its `select` rejects.
    Empty,
    /// The program has failed on this value, for this reason.
    Failed(String),
}

impl Program {
    /// Takes the program's name, followed by its arguments. Fails if `command` is empty.
    pub(super) fn new(command: Vec<String>) -> Result<Self> {
        let mut words = command.into_iter();
        let name = words.next().ok_or_else(|| usage("give a program after `--`"))?;
        Ok(Self { name, arguments: words.collect() })
    }

    /// Runs the program on one value. Fails only if it cannot be run at all.
    pub(super) async fn transform(&self, value: &[u8]) -> Result<Transformed> {
        let cannot_run = || format!("cannot run {}", self.name);
        let mut child = Command::new(&self.name)
            .args(&self.arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .with_context(cannot_run)?;

        let mut stdin = child.stdin.take().expect("stdin is piped");
        let write = async move {
            // A program need not read all of its stdin, so a closed pipe is no error.
            let _ = stdin.write_all(value).await;
        };
        let stdout = child.stdout.take().expect("stdout is piped");
        let stderr = child.stderr.take().expect("stderr is piped");
        // Two more bytes suffice to recognize a value that is too large without its final newline.
        let (status, stdout, stderr, ()) = tokio::join!(
            child.wait(),
            read_start(stdout, VALUE_BYTES_MAX + 2),
            read_start(stderr, STDERR_BYTES_MAX),
            write
        );

        let status = status.with_context(cannot_run)?;
        if status.success() {
            return Ok(compare(value, stdout.with_context(cannot_run)?));
        }
        let stderr = stderr.with_context(cannot_run)?;
        let stderr = String::from_utf8_lossy(&stderr);
        Ok(Transformed::Failed(format!("{status}: {}", stderr.trim())))
    }
}

/// Reads a pipe to its end, so that its writer never blocks, and returns the first `bytes_max` bytes.
async fn read_start(pipe: impl AsyncRead + Unpin, bytes_max: usize) -> std::io::Result<Vec<u8>> {
    let mut start = Vec::new();
    let mut limited = pipe.take(bytes_max as u64);
    limited.read_to_end(&mut start).await?;
    tokio::io::copy(&mut limited.into_inner(), &mut tokio::io::sink()).await?;
    Ok(start)
}

/// Compares what a program has `printed` with the `old` value.
fn compare(old: &[u8], mut printed: Vec<u8>) -> Transformed {
    // Tools end their text with a newline, which is not meant as a part of the value. In a binary
    // value, the same byte may be data.
    let is_text = |bytes: &[u8]| {
        str::from_utf8(bytes).is_ok_and(|text| {
            !text.contains(|character: char| character.is_control() && !character.is_whitespace())
        })
    };
    if printed.ends_with(b"\n") && !old.ends_with(b"\n") && is_text(&printed) {
        printed.pop();
    }

    if printed == old || is_same_json(old, &printed) {
        Transformed::Unchanged
    } else if printed.is_empty() {
        Transformed::Empty
    } else if printed.len() > VALUE_BYTES_MAX {
        Transformed::Failed(format!("it printed more than {VALUE_BYTES_MAX} bytes"))
    } else if json_values_in(old) == Some(1) && json_values_in(&printed) > Some(1) {
        // A comma in place of a pipe makes jq print several results, which no module could read.
        Transformed::Failed("it printed several JSON values for one record".to_owned())
    } else if let Some((exact, rounded)) = rounded_integer(old, &printed) {
        Transformed::Failed(format!(
            "it rounded {exact} to {rounded}; use a program that keeps large integers, such as jq 1.7, or --value-file"
        ))
    } else {
        Transformed::Changed(printed.into())
    }
}

/// Counts the JSON values that follow each other in `bytes`. Returns `None` if they are not all JSON.
fn json_values_in(bytes: &[u8]) -> Option<usize> {
    let values = serde_json::Deserializer::from_slice(bytes).into_iter::<IgnoredAny>();
    values.map(|value| value.ok().map(|IgnoredAny| 1)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_final_newline_nor_the_layout_of_json_is_a_change() {
        let changed = |value: &'static str| Transformed::Changed(value.into());
        for (old, printed, expected) in [
            ("a", "a\n", Transformed::Unchanged),
            (r#"{"a": 1, "b": 2}"#, "{\"b\":2,\"a\":1}\n", Transformed::Unchanged),
            (r#"{"a": 1}"#, "{\"a\":2}\n", changed(r#"{"a":2}"#)),
            ("[0.10000000000000000001]", "[0.1]\n", changed("[0.1]")),
            ("a\n", "b\n", changed("b\n")),
            ("\0\x01", "\0\n", changed("\0\n")),
            ("a", "", Transformed::Empty),
            ("a", "\n", Transformed::Empty),
        ] {
            assert_eq!(compare(old.as_bytes(), printed.into()), expected, "{old:?} {printed:?}");
        }
    }

    #[test]
    fn several_json_values_do_not_replace_one() {
        assert!(matches!(compare(b"{}", b"{}\n{}\n".into()), Transformed::Failed(_)));
        assert_eq!(compare(b"1 2", b"2 3".into()), Transformed::Changed("2 3".into()));
    }

    #[test]
    fn a_program_may_change_a_large_integer_but_not_round_it() {
        let old = br#"{"id": 1234567890123456789, "n": 1}"#;
        for (printed, is_rounded) in [
            (r#"{"id":1234567890123456800,"n":2}"#, true),
            (r#"{"id":1234567890123456768,"n":1}"#, true),
            (r#"{"user":{"id":1.2345678901234568e+18}}"#, true),
            (r#"{"id":"1234567890123456800","n":1}"#, true),
            (r#"{"id":"1234567890123456789","n":1}"#, false),
            (r#"{"id":1234567890123456790,"n":1}"#, false),
            (r#"{"n":1}"#, false),
        ] {
            let result = compare(old, printed.into());
            assert_eq!(matches!(result, Transformed::Failed(_)), is_rounded, "{printed}");
        }
    }

    #[tokio::test]
    async fn a_failure_has_the_status_and_stderr_and_discards_the_output() {
        let program = |words: &[&str]| {
            Program::new(words.iter().map(|word| (*word).to_owned()).collect()).unwrap()
        };
        let failing = program(&["sh", "-c", "echo new; echo why >&2; exit 5"]);
        let expected = Transformed::Failed("exit status: 5: why".to_owned());
        assert_eq!(failing.transform(b"old").await.unwrap(), expected);

        // The value is larger than the buffers of both pipes.
        let large = vec![b'x'; 1 << 20];
        assert_eq!(program(&["cat"]).transform(&large).await.unwrap(), Transformed::Unchanged);
        assert!(program(&["no-such-program"]).transform(b"").await.is_err());
    }
}
