//! The files of operator tokens: the secrets that give a client all rights. The server compares
//! only their hashes.

use std::path::Path;

use logmill_model::ModuleDigest;
use logmill_service::{TokenHash, hash_token, random_token};

use crate::{Error, limits, private_file};

/// The hint in error messages on how to create a line of the token file.
const LINE_COMMAND: &str = "`printf %s \"$TOKEN\" | sha256sum` prints the line of a token";

/// The hashes of the accepted tokens.
#[derive(Debug, Clone)]
pub(crate) struct TokenSet {
    pub(crate) hashes: Vec<TokenHash>,
}

impl TokenSet {
    /// Reads the single token in this file, or creates it if the file is missing. Also returns the
    /// token's secret, for the connection file.
    pub(crate) fn load_or_create(path: &Path) -> Result<(Self, String), Error> {
        if let Some(text) = private_file::read(path)? {
            let token = text.trim();
            if token.len() != 2 * limits::TOKEN_BYTES {
                let problem = "contains no token; delete it to get a new one";
                return Err(Error::content(path, problem));
            }
            return Ok((Self::from_token(token), token.to_owned()));
        }
        let token = random_token().map_err(|fault| Error::create("token", fault.text))?;
        private_file::write(path, format!("{token}\n").as_bytes())?;
        Ok((Self::from_token(&token), token))
    }

    /// Reads a token file that the operator provides, in which the first word of each line is a
    /// hash. Empty lines and lines that begin with `#` are ignored.
    pub(crate) fn read(path: &Path) -> Result<Self, Error> {
        let text = private_file::read_public(path)?;
        let mut hashes = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            let Some(word) = line.split_whitespace().next().filter(|word| !word.starts_with('#'))
            else {
                continue;
            };
            // Module digests use the same format.
            let ModuleDigest(listed) = word.parse().map_err(|_| {
                let problem = format!(
                    "is not a token file: line {number} has no SHA-256 of 64 hexadecimal digits; {LINE_COMMAND}"
                );
                Error::content(path, problem)
            })?;
            // `sha256sum` prints this hash if $TOKEN is unset.
            if listed == hash_token("") {
                let problem = format!(
                    "has an empty token on line {number}, which would admit any client; {LINE_COMMAND}"
                );
                return Err(Error::content(path, problem));
            }
            hashes.push(listed);
        }
        if hashes.is_empty() {
            let problem = format!("has no token, so no client could connect; {LINE_COMMAND}");
            return Err(Error::content(path, problem));
        }
        Ok(Self { hashes })
    }

    fn from_token(token: &str) -> Self {
        Self { hashes: vec![hash_token(token)] }
    }

    /// Whether this token is accepted.
    #[cfg(test)]
    fn accepts(&self, token: &str) -> bool {
        self.hashes.contains(&hash_token(token))
    }
}

#[cfg(test)]
mod tests {
    use sha2::Digest as _;

    use super::*;
    use sha2::Sha256;

    #[test]
    fn a_token_is_created_once_and_is_private() {
        use std::os::unix::fs::PermissionsExt;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("admin.token");
        let (set, token) = TokenSet::load_or_create(&path).unwrap();
        assert!(set.accepts(&token));
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let (again, same) = TokenSet::load_or_create(&path).unwrap();
        assert_eq!(same, token);
        assert!(again.accepts(&token));
        let other = TokenSet::load_or_create(&directory.path().join("other.token")).unwrap().1;
        assert!(other != token && !set.accepts(&other));
    }

    #[test]
    fn only_the_exact_token_is_accepted() {
        let set = TokenSet::from_token("correct horse");
        assert!(set.accepts("correct horse"));
        for wrong in ["", "correct", "correct horse ", "Correct horse", "correct horsf"] {
            assert!(!set.accepts(wrong), "{wrong:?}");
        }
    }

    #[test]
    fn a_token_file_lists_hashes() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("tokens");
        let one = format!("{:x}", Sha256::digest("one"));
        let two = format!("{:x}", Sha256::digest("two")).to_uppercase();
        std::fs::write(&path, format!("# ours\n\n{one}  -\n{two} ci\n")).unwrap();
        let set = TokenSet::read(&path).unwrap();
        assert!(set.accepts("one") && set.accepts("two") && !set.accepts(&one));
        let empty = format!("{one}\n{:x}  -\n", Sha256::digest(""));
        for (text, expected) in [
            ("", "no token"),
            ("# none\n", "no token"),
            ("x\none\n", "line 1"),
            (&empty, "an empty token on line 2"),
        ] {
            std::fs::write(&path, text).unwrap();
            let error = TokenSet::read(&path).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
            assert!(error.contains("printf %s \"$TOKEN\" | sha256sum"), "{error}");
        }
    }
}
