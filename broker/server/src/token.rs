//! The files of operator tokens: the secrets that give a client all rights. The server compares
//! only their hashes.

use std::path::Path;

use logmill_model::ModuleDigest;
use logmill_service::{OperatorToken, TokenHash, hash_token, random_token};

use crate::{Error, limits, private_file};

/// The hint in error messages on how to create a line of the token file.
const LINE_COMMAND: &str = "`printf %s \"$TOKEN\" | sha256sum` prints the line of a token";

/// The maximum length of an operator's name, in bytes.
const NAME_BYTES_MAX: usize = 100;

/// The accepted tokens.
#[derive(Debug, Clone)]
pub(crate) struct TokenSet {
    pub(crate) tokens: Vec<OperatorToken>,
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

    /// Reads a token file that the operator provides. Each line has a hash, and then the name of
    /// its operator. Empty lines, and all text from a `#` on, are ignored.
    pub(crate) fn read(path: &Path) -> Result<Self, Error> {
        let text = private_file::read_public(path)?;
        let mut listed: Vec<(TokenHash, &str)> = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            let parsed =
                parse_line(number, line).map_err(|problem| Error::content(path, problem))?;
            let Some((hash, name)) = parsed else { continue };
            if listed.iter().any(|(known, known_name)| *known == hash && *known_name != name) {
                let problem = format!(
                    "repeats a token under another name on line {number}; give each operator a token of their own"
                );
                return Err(Error::content(path, problem));
            }
            listed.push((hash, name));
        }
        if listed.is_empty() {
            let problem = format!("has no token, so no client could connect; {LINE_COMMAND}");
            return Err(Error::content(path, problem));
        }

        let token = |(hash, name): &(TokenHash, &str)| match *name {
            "" if listed.len() == 1 => OperatorToken::from(*hash),
            // Several tokens can always be told apart in the audit log.
            "" => OperatorToken::named(*hash, &hex::encode(&hash[..4])),
            name => OperatorToken::named(*hash, name),
        };
        Ok(Self { tokens: listed.iter().map(token).collect() })
    }

    fn from_token(token: &str) -> Self {
        Self { tokens: vec![hash_token(token).into()] }
    }

    /// Whether this token is accepted.
    #[cfg(test)]
    fn accepts(&self, token: &str) -> bool {
        self.tokens.iter().any(|known| known.hash == hash_token(token))
    }
}

/// Parses the line with this number into a hash and a name, which may be empty. Returns `None` if
/// the line has no token. The error continues a sentence about the file.
fn parse_line(number: u32, line: &str) -> Result<Option<(TokenHash, &str)>, String> {
    let content = line.split('#').next().unwrap_or_default().trim();
    if content.is_empty() {
        return Ok(None);
    }
    let (word, rest) = content.split_once(char::is_whitespace).unwrap_or((content, ""));

    // Module digests use the same format.
    let ModuleDigest(hash) = word.parse().map_err(|_| {
        format!(
            "is not a token file: line {number} has no SHA-256 of 64 hexadecimal digits; {LINE_COMMAND}"
        )
    })?;
    // `sha256sum` prints this hash if $TOKEN is unset.
    if hash == hash_token("") {
        return Err(format!(
            "has an empty token on line {number}, which would admit any client; {LINE_COMMAND}"
        ));
    }

    // After the hash, `sha256sum` prints `-` or `*-` for its standard input.
    let name = rest.trim_start_matches([' ', '\t', '*', '-']);
    if name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
        return Err(format!(
            "has an invalid name on line {number}; use at most {NAME_BYTES_MAX} bytes without control characters"
        ));
    }
    Ok(Some((hash, name)))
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
    fn the_tokens_of_a_file_are_told_apart_by_their_names() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("tokens");
        let principals = |text: String| {
            std::fs::write(&path, text).unwrap();
            let tokens = TokenSet::read(&path).map_err(|error| error.to_string())?.tokens;
            Ok::<_, String>(Vec::from_iter(tokens.iter().map(|token| token.principal().to_owned())))
        };
        let [one, two, three] = ["one", "two", "three"].map(|token| hex::encode(hash_token(token)));

        assert_eq!(principals(format!("{one}  -\n")).unwrap(), ["operator"]);
        assert_eq!(
            principals(format!("{one} ada # on call\n{two}  - Grace H.\n{three} *-\n")).unwrap(),
            ["operator:ada", "operator:Grace H.", &format!("operator:{}", &three[..8])]
        );
        assert!(principals(format!("{one} ada\n{one} grace\n")).unwrap_err().contains("line 2"));
        assert!(principals(format!("{one} a\x1bb\n")).unwrap_err().contains("invalid name"));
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
