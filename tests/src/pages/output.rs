//! Compares the output of a command with a page, apart from what varies between runs.

/// Matches any lines if it is alone on a line, and otherwise any text within the line.
pub(super) const ELLIPSIS: &str = "…";

/// Longer units, such as hours, occur only in settings.
const TIME_UNITS: [&str; 6] = ["ns", "us", "µs", "ms", "s", "m"];
const SIZE_UNITS: [&str; 9] = ["B", "KiB", "MiB", "GiB", "TiB", "kB", "KB", "MB", "GB"];
/// The number after one of these depends on timing.
const MEASUREMENTS: [&str; 3] = ["\"elapsed_ms\":", "\"age_ms\":", "durable commits "];
/// The beginnings of notes that a module build prints, or not, depending on the other tests.
const BUILD_NOTES: [&str; 2] =
    ["waiting for another module build", "the Rust target wasm32-unknown-unknown is missing"];
/// The first port that the kernel assigns by itself.
const EPHEMERAL_PORTS: u16 = 32768;

/// Returns the text after a varying value, given the text before it and from its start.
type Matcher = for<'a> fn(&str, &'a str) -> Option<&'a str>;

const MATCHERS: [(&str, Matcher); 8] = [
    ("<path>", temporary_path),
    ("<time>", timestamp),
    ("<id>", identifier),
    ("<port>", port),
    ("<rate>", rate),
    ("<size>", |_, text| unit(number(text)?, &SIZE_UNITS)),
    ("<duration>", |_, text| duration(text)),
    ("<number>", measurement),
];

/// Whether `actual` is the output that a page shows as `expected`.
pub fn matches(expected: &str, actual: &str) -> bool {
    wildcard_match(
        &normalize(expected),
        &normalize(actual),
        |line| line == ELLIPSIS,
        |pattern, line| {
            let pattern: Vec<char> = pattern.chars().collect();
            let line: Vec<char> = line.chars().collect();
            wildcard_match(&pattern, &line, |&c| ELLIPSIS.starts_with(c), char::eq)
        },
    )
}

/// Matches items against a pattern in which a wildcard stands for any number of them.
fn wildcard_match<T>(
    pattern: &[T],
    items: &[T],
    is_wildcard: impl Fn(&T) -> bool,
    is_equal: impl Fn(&T, &T) -> bool,
) -> bool {
    let mut rest = items;
    let mut parts = pattern.split(is_wildcard).enumerate().peekable();
    while let Some((index, part)) = parts.next() {
        let Some(slack) = rest.len().checked_sub(part.len()) else { return false };
        let earliest = if parts.peek().is_none() { slack } else { 0 };
        let latest = if index == 0 { 0 } else { slack };
        let fits = |&start: &usize| part.iter().zip(&rest[start..]).all(|(a, b)| is_equal(a, b));
        let Some(start) = (earliest..=latest).find(fits) else { return false };
        rest = &rest[start + part.len()..];
    }
    true
}

/// The significant lines, without padding, and with placeholders for varying values.
fn normalize(text: &str) -> Vec<String> {
    let is_build_note = |line: &str| BUILD_NOTES.iter().any(|note| line.starts_with(note));
    let lines = text.lines().filter(|line| !line.trim().is_empty() && !is_build_note(line));
    lines.map(|line| mask(line).split_whitespace().collect::<Vec<_>>().join(" ")).collect()
}

fn mask(line: &str) -> String {
    let mut masked = String::new();
    let mut rest = line;
    while let Some(next) = rest.chars().next() {
        let before = &line[..line.len() - rest.len()];
        let mut values = MATCHERS.iter().filter_map(|(placeholder, matcher)| {
            let after = matcher(before, rest)?;
            (!after.starts_with(char::is_alphanumeric)).then_some((placeholder, after))
        });
        if !before.ends_with(char::is_alphanumeric)
            && let Some((placeholder, after)) = values.next()
        {
            masked.push_str(placeholder);
            rest = after;
        } else {
            masked.push(next);
            rest = &rest[next.len_utf8()..];
        }
    }
    masked
}

fn split_while(text: &str, is_part: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !is_part(c)).unwrap_or(text.len()))
}

/// Strips a prefix in which `9` stands for a digit and `f` for a hexadecimal digit.
fn shape<'a>(text: &'a str, shape: &str) -> Option<&'a str> {
    let (start, rest) = text.split_at_checked(shape.len())?;
    let fits = start.bytes().zip(shape.bytes()).all(|(byte, expected)| match expected {
        b'9' => byte.is_ascii_digit(),
        b'f' => byte.is_ascii_hexdigit(),
        _ => byte == expected,
    });
    fits.then_some(rest)
}

fn digits(text: &str) -> Option<&str> {
    let (digits, rest) = split_while(text, |c| c.is_ascii_digit());
    (!digits.is_empty()).then_some(rest)
}

fn number(text: &str) -> Option<&str> {
    let rest = digits(text)?;
    Some(rest.strip_prefix('.').and_then(digits).unwrap_or(rest))
}

fn unit<'a>(text: &'a str, units: &[&str]) -> Option<&'a str> {
    let (word, rest) = split_while(text.strip_prefix(' ').unwrap_or(text), char::is_alphanumeric);
    units.contains(&word).then_some(rest)
}

fn duration(text: &str) -> Option<&str> {
    let rest = unit(number(text)?, &TIME_UNITS)?;
    rest.strip_prefix(' ').and_then(duration).or(Some(rest))
}

fn rate<'a>(_: &str, text: &'a str) -> Option<&'a str> {
    let rest = number(text)?;
    let (_, rest) = split_while(rest.strip_prefix(' ').unwrap_or(rest), char::is_alphabetic);
    rest.strip_prefix("/s")
}

/// RFC 3339, a time of day, or seconds or milliseconds since 1970.
fn timestamp<'a>(_: &str, text: &'a str) -> Option<&'a str> {
    let time = shape(text, "9999-99-99T").or_else(|| shape(text, "9999-99-99 ")).unwrap_or(text);
    let Some(seconds) = shape(time, "99:99:") else {
        return shape(text, "1999999999999").or_else(|| shape(text, "1999999999"));
    };
    let rest = number(seconds)?;
    rest.strip_prefix('Z').or(Some(rest))
}

/// A UUID, a digest, a token, a lease or a secret.
fn identifier<'a>(before: &str, text: &'a str) -> Option<&'a str> {
    let (hex, after_hex) = split_while(text, |c| c.is_ascii_hexdigit());
    let (base64, after_base64) = split_while(text, |c| c.is_alphanumeric() || "+/=".contains(c));
    let (url_safe, after_url_safe) = split_while(text, |c| c.is_alphanumeric() || "-_".contains(c));
    let is_random = |word: &str| {
        word.len() >= 32 && word.contains(char::is_uppercase) && word.contains(char::is_lowercase)
    };
    if before.ends_with("whsec_") || (is_random(base64) && base64.ends_with('=')) {
        Some(after_base64)
    } else if is_random(url_safe) && !url_safe.starts_with("whsec_") {
        Some(after_url_safe)
    } else if hex.len() >= 12 || (hex.len() == 8 && after_hex.starts_with(".wasm")) {
        Some(after_hex)
    } else {
        shape(text, "ffffffff-ffff-ffff-ffff-ffffffffffff")
    }
}

fn port<'a>(before: &str, text: &'a str) -> Option<&'a str> {
    let (port, rest) = split_while(text, |c| c.is_ascii_digit());
    let is_local = before.ends_with("127.0.0.1:") || before.ends_with("localhost:");
    (is_local && port.parse::<u16>().ok()? >= EPHEMERAL_PORTS).then_some(rest)
}

fn temporary_path<'a>(_: &str, text: &'a str) -> Option<&'a str> {
    let path = text.strip_prefix("/tmp/")?;
    Some(split_while(path, |c| c.is_alphanumeric() || "/.-_".contains(c)).1)
}

fn measurement<'a>(before: &str, text: &'a str) -> Option<&'a str> {
    number(text).filter(|_| MEASUREMENTS.iter().any(|label| before.ends_with(label)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varying_values_are_ignored() {
        for (expected, actual) in [
            ("at 2026-07-01T12:00:00.120Z, up 4s", "at 2027-01-02T03:04:05Z, up 1m 2s"),
            ("{\"ts\":1798281440757,\"elapsed_ms\":3}", "{\"ts\":1898281440000,\"elapsed_ms\":41}"),
            ("in 0.5 s, 120 records/s, 111 B", "in 40ms, 9.5 records/s, 1.2 KiB"),
            ("m-ca8f4910.wasm 0123456789ab", "m-00000001.wasm 123456789012"),
            ("whsec_ixp7dAwbbt0/RwtsgoIg=", "whsec_+Z9aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa/b="),
            (
                "lease AAAAAAAAAAIAAAAAAAAAEAAAqt2BAR2sAaw-IJ",
                "lease AAAAAAAAAAIAAAAAAAAAEAAAx_xxxxxxxxxxxQ",
            ),
            ("127.0.0.1:40155 data=/tmp/a-mrw1mG", "127.0.0.1:51000 data=/tmp/a-x"),
            ("A  B\n\n1  2\n", "A     B\n1     2"),
            ("deployed a", "waiting for another module build to finish\ndeployed a"),
            ("a\n…\nd\n…", "a\nb\nc\nd"),
            ("…\nb\nc", "b\nb\nc"),
            ("token … of 3", "token x y of 3"),
        ] {
            assert!(matches(expected, actual), "{expected} | {actual}");
        }
    }

    #[test]
    fn counts_offsets_and_text_are_compared() {
        for (expected, actual) in [
            ("3 records", "4 records"),
            ("3 messages", "4 messages"),
            ("orders/0 offset 7", "orders/0 offset 8"),
            ("0@1  a", "0@2  a"),
            ("{\"amount\":40000}", "{\"amount\":50000}"),
            ("retention 7days", "retention 1day"),
            ("127.0.0.1:7461", "127.0.0.1:7462"),
            ("", "a"),
            ("a", ""),
            ("a", "a\na"),
            ("a\n…\nb", "a\nb\nc"),
            ("…\nb\n…\na\n…", "a\nb"),
            ("a…a", "a"),
        ] {
            assert!(!matches(expected, actual), "{expected} | {actual}");
        }
    }
}
