//! The escapes of JSON, URLs and HTML. A parser rejects invalid input and forgets positions, whereas
//! masking must read any bytes, and then find the place from which an unescaped byte came.

use std::ops::Range;

use memchr::memchr;
use smallvec::{SmallVec, smallvec};

/// The length of the longest escape, in bytes: a surrogate pair in JSON.
pub(super) const BYTES_MAX: usize = 12;

/// The bytes that one escape stands for.
type Unescaped = SmallVec<[u8; 4]>;

/// A syntax for escapes.
#[derive(Clone, Copy)]
pub(super) enum Escaping {
    Json,
    Percent,
    Html,
}

impl Escaping {
    pub(super) const ALL: [Self; 3] = [Self::Json, Self::Percent, Self::Html];

    /// Returns `text` with each escape replaced by what it stands for; `None` if it has no escape.
    pub(super) fn unescape(self, text: &[u8]) -> Option<Vec<u8>> {
        let mut escapes = self.find_all(text).peekable();
        escapes.peek()?;
        let mut plain = Vec::with_capacity(text.len());
        let mut copied = 0;
        for (place, unescaped) in escapes {
            plain.extend_from_slice(&text[copied..place.start]);
            plain.extend_from_slice(&unescaped);
            copied = place.end;
        }
        plain.extend_from_slice(&text[copied..]);
        Some(plain)
    }

    /// Overwrites those parts of `output`, a copy of `text`, that are masked in `masked_plain`,
    /// which is the [unescaped](Self::unescape) text after masking.
    pub(super) fn copy_masks(self, text: &[u8], mut masked_plain: &[u8], output: &mut [u8]) {
        let end = (text.len()..text.len(), Unescaped::new());
        let mut copied = 0;
        for (place, unescaped) in self.find_all(text).chain([end]) {
            let (literal, rest) = masked_plain.split_at(place.start - copied);
            for index in memchr::memchr_iter(b'*', literal) {
                output[copied + index] = b'*';
            }
            copied = place.end;
            if !rest.starts_with(&unescaped) {
                output[place].fill(b'*');
            }
            masked_plain = &rest[unescaped.len()..];
        }
    }

    /// Returns the place of each valid escape in `text`, and what it stands for.
    fn find_all(self, text: &[u8]) -> impl Iterator<Item = (Range<usize>, Unescaped)> {
        let (introducer, read): (u8, fn(&[u8]) -> _) = match self {
            Self::Json => (b'\\', read_json),
            Self::Percent => (b'%', read_percent),
            Self::Html => (b'&', read_html),
        };
        let mut next = 0;
        std::iter::from_fn(move || {
            loop {
                let start = next + memchr(introducer, &text[next..])?;
                next = start + 1;
                if let Some((length, unescaped)) = read(&text[start..]) {
                    next = start + length;
                    return Some((start..next, unescaped));
                }
            }
        })
    }
}

/// Reads the JSON escape at the start of `text`, and returns its length and what it stands for. A
/// tab is the only control character that a header, and so a secret, can contain.
fn read_json(text: &[u8]) -> Option<(usize, Unescaped)> {
    match *text.get(1)? {
        byte @ (b'"' | b'\\' | b'/') => Some((2, smallvec![byte])),
        b't' => Some((2, smallvec![b'\t'])),
        _ => {
            let units = text
                .chunks_exact(6)
                .map_while(|escape| u16::try_from(number(escape.strip_prefix(br"\u")?, 16)?).ok());
            let character = char::decode_utf16(units).next()?.ok()?;
            Some((6 * character.len_utf16(), utf8(character)))
        }
    }
}

/// Like [`read_json`], for an escape such as `%2F`.
fn read_percent(text: &[u8]) -> Option<(usize, Unescaped)> {
    Some((3, smallvec![u8::try_from(number(text.get(1..3)?, 16)?).ok()?]))
}

/// Like [`read_json`], for an escape such as `&amp;` or `&#x2F;`.
fn read_html(text: &[u8]) -> Option<(usize, Unescaped)> {
    let end = text.iter().take(BYTES_MAX).position(|byte| *byte == b';')?;
    let character = match &text[1..end] {
        b"amp" => '&',
        b"lt" => '<',
        b"gt" => '>',
        b"quot" => '"',
        b"apos" => '\'',
        [b'#', b'x' | b'X', digits @ ..] => char::from_u32(number(digits, 16)?)?,
        [b'#', digits @ ..] => char::from_u32(number(digits, 10)?)?,
        _ => return None,
    };
    Some((end + 1, utf8(character)))
}

fn number(digits: &[u8], radix: u32) -> Option<u32> {
    u32::from_str_radix(str::from_utf8(digits).ok()?, radix).ok()
}

fn utf8(character: char) -> Unescaped {
    Unescaped::from_slice(character.encode_utf8(&mut [0; 4]).as_bytes())
}
