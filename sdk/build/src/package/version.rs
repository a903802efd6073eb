//! Checks the version of an interpreter.

use std::process::Command;

use crate::Error;

/// The interpreter that a language needs, and its oldest supported version.
#[derive(Debug, Clone, Copy)]
pub(super) struct Required {
    /// The name of the interpreter in error messages, such as `Python`.
    pub(super) name: &'static str,
    /// The oldest supported major and minor version.
    pub(super) version: (u32, u32),
}

impl Required {
    /// Runs `interpreter` with `--version`, and checks that it exists and is new enough.
    pub(super) fn check(self, mut interpreter: Command) -> Result<(), Error> {
        let output = interpreter.arg("--version").output().ok();
        let output = output.filter(|output| output.status.success());
        let found = output.and_then(|output| parse(&String::from_utf8_lossy(&output.stdout)));

        let Self { name, version: required } = self;
        let program = interpreter.get_program().into();
        match found {
            Some(found) if found >= required => Ok(()),
            Some(found) => Err(Error::OldInterpreter { name, program, found, required }),
            None => Err(Error::NoInterpreter { name, program, required }),
        }
    }
}

/// Extracts the major and minor version from a text such as `Python 3.11.7` or `v20.20.2`.
fn parse(text: &str) -> Option<(u32, u32)> {
    let digits = text.trim_start_matches(|letter: char| !letter.is_ascii_digit());
    let mut numbers = digits.split(|letter: char| !letter.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read_as_numbers() {
        assert_eq!(parse("Python 3.9.18\n"), Some((3, 9)));
        assert_eq!(parse("Python 3.15.0rc1\n"), Some((3, 15)));
        assert_eq!(parse("v20.20.2\n"), Some((20, 20)));
        assert_eq!(parse("command not found"), None);
        assert_eq!(parse("7"), None);
    }
}
