//! Splits shell scripts into commands and words, as far as the documentation needs it.

use std::iter::Peekable;
use std::str::Chars;

/// Returns the words of each simple command, including those in `$(…)`.
///
/// Quotes, comments, redirections and here-documents are removed. A variable stays as it is
/// written, and a command substitution becomes `$(…)`.
#[must_use]
pub fn simple_commands(script: &str) -> Vec<Vec<String>> {
    Lexer::read(script).commands
}

/// Whether a shell would run this text, instead of prompting for another line.
pub(super) fn is_complete(script: &str) -> bool {
    let lexer = Lexer::read(script);
    !lexer.is_truncated && !lexer.expects_command && lexer.open_compounds == 0
}

/// Whether a script is known to change nothing, so that it can be repeated.
pub(super) fn is_read_only(script: &str) -> bool {
    simple_commands(script).iter().all(|words| {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let has = |prefixes: &[&str]| {
            words.iter().any(|word| prefixes.iter().any(|prefix| word.starts_with(prefix)))
        };
        match words[..] {
            ["logmill", "consume", ..] => !has(&["--group"]),
            ["logmill", "audit" | "export" | "plan" | "status" | "timeline" | "trace", ..] => true,
            ["logmill", "produce", ..] => false,
            ["logmill", _, "describe" | "diff" | "logs" | "ls" | "pending", ..] => true,
            ["logmill", _, "show" | "state" | "status" | "versions", ..] => true,
            ["curl", ..] => !has(&["-d", "--data", "--json", "-X", "--request"]),
            ["kcat", ..] => has(&["-C", "-L"]),
            ["cat" | "cut" | "grep" | "head" | "jq" | "ls" | "sort" | "tail" | "wc", ..] => true,
            _ => false,
        }
    })
}

struct Lexer<'a> {
    chars: Peekable<Chars<'a>>,
    commands: Vec<Vec<String>>,
    /// The delimiters of the here-documents that start on the next line.
    delimiters: Vec<String>,
    /// The number of unfinished loops and conditionals.
    open_compounds: usize,
    /// The last token was `|`, `||` or `&&`.
    expects_command: bool,
    /// The text ended in a quote, a substitution, a here-document, or after a backslash.
    is_truncated: bool,
}

impl<'a> Lexer<'a> {
    fn read(script: &'a str) -> Self {
        let mut lexer = Self {
            chars: script.chars().peekable(),
            commands: Vec::new(),
            delimiters: Vec::new(),
            open_compounds: 0,
            expects_command: false,
            is_truncated: false,
        };
        lexer.list(false);
        lexer
    }

    /// Reads commands up to the end of the text, or up to `)` if `is_nested`.
    fn list(&mut self, is_nested: bool) {
        let mut words = Vec::new();
        while let Some(&next) = self.chars.peek() {
            match next {
                ' ' | '\t' => self.skip_while(|c| c == next),
                '#' => self.skip_while(|c| c != '\n'),
                '<' | '>' => self.redirection(),
                '\n' | ';' | '|' | '&' | '(' | ')' => {
                    self.chars.next();
                    self.finish(std::mem::take(&mut words));
                    match next {
                        '\n' => self.here_documents(),
                        '|' => self.expects_command = true,
                        '&' => self.expects_command = self.chars.next_if_eq(&'&').is_some(),
                        '(' => self.list(true),
                        ')' if is_nested => return,
                        _ => {}
                    }
                }
                _ => {
                    let Some(word) = self.word() else { continue };
                    self.expects_command = false;
                    let is_descriptor = word == "2" && self.chars.peek() == Some(&'>');
                    words.extend((!is_descriptor).then_some(word));
                }
            }
        }
        self.finish(words);
        self.is_truncated |= is_nested;
    }

    fn finish(&mut self, mut words: Vec<String>) {
        while let Some(first) = words.first() {
            match first.as_str() {
                "for" | "if" | "until" | "while" => self.open_compounds += 1,
                "done" | "fi" => self.open_compounds = self.open_compounds.saturating_sub(1),
                "do" | "then" | "else" | "!" => {}
                _ => return self.commands.push(words),
            }
            words.remove(0);
        }
    }

    fn skip_while(&mut self, is_skipped: impl Fn(char) -> bool) {
        while self.chars.next_if(|&c| is_skipped(c)).is_some() {}
    }

    fn redirection(&mut self) {
        let operator: String =
            std::iter::from_fn(|| self.chars.next_if(|c| "<>&-".contains(*c))).collect();
        self.skip_while(|c| c == ' ');
        let target = self.word();
        if operator == "<<" || operator == "<<-" {
            self.delimiters.extend(target);
        }
    }

    fn here_documents(&mut self) {
        for delimiter in std::mem::take(&mut self.delimiters) {
            let mut is_closed = false;
            while !is_closed && self.chars.peek().is_some() {
                let line: String = self.chars.by_ref().take_while(|&c| c != '\n').collect();
                is_closed = line.trim_start_matches('\t') == delimiter;
            }
            self.is_truncated |= !is_closed;
        }
    }

    /// Reads a word. Returns `None` if there is only a line continuation.
    fn word(&mut self) -> Option<String> {
        let mut word: Option<String> = None;
        let mut quote = None;
        while let Some(c) = self.chars.next_if(|&c| quote.is_some() || !" \t\n;|&()<>".contains(c))
        {
            if c == '\\' && quote != Some('\'') && self.chars.next_if_eq(&'\n').is_some() {
                self.is_truncated |= self.chars.peek().is_none();
                continue;
            }
            let text = word.get_or_insert_default();
            match (c, quote) {
                (_, Some(open)) if c == open => quote = None,
                (_, Some('\'')) => text.push(c),
                ('\'' | '"', None) => quote = Some(c),
                ('\\', _) => text.extend(self.chars.next()),
                ('$', _) if self.chars.next_if_eq(&'(').is_some() => {
                    self.list(true);
                    text.push_str("$(…)");
                }
                _ => text.push(c),
            }
        }
        self.is_truncated |= quote.is_some();
        word
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_are_split_into_words() {
        for (script, expected) in [
            ("a 'b c' \"d\\\"\" '' # it's", "a,b c,d\","),
            ("a \\\n  b | c && d &\ne", "a,b;c;d;e"),
            ("a > f 2>&1 b <g", "a,b"),
            ("X=\"$(a ')' | b)\" c $Y", "a,);b;X=$(…),c,$Y"),
            ("a <<EOF\nb\nEOF\nc", "a;c"),
            ("for i in 1; do a $i; done", "i,in,1;a,$i"),
        ] {
            let commands: Vec<_> =
                simple_commands(script).iter().map(|words| words.join(",")).collect();
            assert_eq!(commands.join(";"), expected, "{script}");
            assert!(is_complete(script), "{script}");
        }
        for script in ["a \\\n", "a |\n", "a &&\n", "a \"b\n", "a $(b\n", "a <<E\n", "if a\n"] {
            assert!(!is_complete(script), "{script}");
        }
    }

    #[test]
    fn only_known_commands_are_read_only() {
        for script in ["logmill consume t | wc -l", "logmill dlq show m", "curl -s URL"] {
            assert!(is_read_only(script), "{script}");
        }
        for script in ["logmill produce ls", "logmill consume t --group g", "curl -d x URL", "./x"]
        {
            assert!(!is_read_only(script), "{script}");
        }
    }
}
