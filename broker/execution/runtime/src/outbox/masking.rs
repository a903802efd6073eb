//! Masks the secrets that a receiver echoes in its response, as in `invalid token: …`. A response
//! ends up in logs, dead letters and the histories of HTTP calls. Performs no IO.
//!
//! A receiver may write any character of a secret as an [escape](escapes), so a secret has too many
//! spellings to search for. Instead, the text is unescaped and searched again.

mod escapes;

use encoding_rs::{Encoding, UTF_8};
use http::HeaderValue;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use itertools::Itertools as _;
use memchr::memmem;

use super::HttpResponse;
use escapes::Escaping;

/// The length of the shortest secret that is masked, in bytes. A shorter one would match unrelated
/// text.
const SECRET_BYTES_MIN: usize = 6;
/// How many times a secret may have been escaped. A URL in a JSON string is escaped twice.
const ESCAPE_LEVELS_MAX: u32 = 2;

/// Overwrites the secrets of one deployment with asterisks.
pub(super) struct Masker {
    /// The byte strings to overwrite, each of at least [`SECRET_BYTES_MIN`] bytes.
    patterns: Vec<Vec<u8>>,
}

impl Masker {
    pub(super) fn new<'a>(secrets: impl IntoIterator<Item = &'a [u8]>) -> Self {
        // A receiver does not see the spaces around a header's value.
        let secrets = secrets.into_iter().map(<[u8]>::trim_ascii);
        let patterns =
            secrets.filter(|secret| secret.len() >= SECRET_BYTES_MIN).flat_map(|secret| {
                let in_form = secret.iter().map(|byte| if *byte == b' ' { b'+' } else { *byte });
                // Most servers read the bytes of a header as Latin-1.
                let as_latin1: String = secret.iter().copied().map(char::from).collect();
                [secret.to_vec(), in_form.collect(), as_latin1.into_bytes()]
            });
        Self { patterns: patterns.unique().collect() }
    }

    /// Masks the secrets in the headers of a response and in its body, which must be decompressed.
    pub(super) fn mask(&self, response: &mut HttpResponse) {
        if self.patterns.is_empty() {
            return;
        }
        for value in response.headers.values_mut() {
            if let Some(text) = self.masked(value.as_bytes(), false, ESCAPE_LEVELS_MAX) {
                *value = HeaderValue::from_bytes(&text).expect("an asterisk is valid in a header");
            }
        }
        let is_cut = response.cut.is_some();
        if let Some(body) = self.masked(&response.body, is_cut, ESCAPE_LEVELS_MAX) {
            response.body = body.into();
        }
        self.mask_in_charset(response);
    }

    /// Masks the secrets that appear only once the body is decoded from its charset, such as
    /// UTF-16. A body that has any is converted to UTF-8, and any other keeps its bytes.
    fn mask_in_charset(&self, response: &mut HttpResponse) {
        let encoding = response.encoding();
        if encoding == UTF_8 {
            return;
        }

        let (text, _) = encoding.decode_with_bom_removal(&response.body);
        let is_cut = response.cut.is_some();
        let Some(body) = self.masked(text.as_bytes(), is_cut, ESCAPE_LEVELS_MAX) else { return };
        let content_type = response.content_type();
        let media_type = content_type.split([';', ',']).next().filter(|name| !name.is_empty());
        let content_type = format!("{}; charset=utf-8", media_type.unwrap_or("text/plain"));
        let content_type = HeaderValue::try_from(content_type).expect("it was a header's value");
        response.headers.insert(CONTENT_TYPE, content_type);
        response.headers.insert(CONTENT_LENGTH, body.len().into());
        response.body = body.into();
    }

    /// Returns a copy of `text` with each secret overwritten that is escaped up to `levels` times,
    /// or `None` if there is none. If the text `is_cut`, the start of a secret at its end is
    /// overwritten too.
    fn masked(&self, text: &[u8], is_cut: bool, levels: u32) -> Option<Vec<u8>> {
        let mut masked = None;
        for pattern in &self.patterns {
            let whole = memmem::find_iter(text, pattern).map(|start| start..start + pattern.len());
            let cut = if is_cut { find_cut(text, pattern) } else { None };
            for range in whole.chain(cut.map(|start| start..text.len())) {
                masked.get_or_insert_with(|| text.to_vec())[range].fill(b'*');
            }
        }
        if levels == 0 {
            return masked;
        }

        for escaping in Escaping::ALL {
            if let Some(plain) = escaping.unescape(text)
                && let Some(masked_plain) = self.masked(&plain, is_cut, levels - 1)
            {
                let masked = masked.get_or_insert_with(|| text.to_vec());
                escaping.copy_masks(text, &masked_plain, masked);
            }
        }
        masked
    }
}

/// Returns where an occurrence of `pattern` starts that the end of `text` has cut off, possibly in
/// the middle of an escape.
fn find_cut(text: &[u8], pattern: &[u8]) -> Option<usize> {
    let tail = text.len().saturating_sub(pattern.len() + escapes::BYTES_MAX);
    let starts = memmem::find_iter(&text[tail..], &pattern[..SECRET_BYTES_MIN]);
    starts.map(|start| tail + start).find(|start| {
        let rest = &text[*start..];
        let common = rest.iter().zip(pattern).take_while(|(a, b)| a == b).count();
        common < pattern.len() && rest.len() - common < escapes::BYTES_MAX
    })
}

impl HttpResponse {
    fn content_type(&self) -> String {
        let values = self.headers.get_all(CONTENT_TYPE).iter();
        values.map(|value| String::from_utf8_lossy(value.as_bytes())).join(", ")
    }

    /// Returns the encoding that the body's byte order mark or else its `charset` names, by default
    /// UTF-8. The SDKs read it in the same way.
    pub(super) fn encoding(&self) -> &'static Encoding {
        let content_type = self.content_type();
        let mut parameters = content_type.split([';', ',']).filter_map(|part| part.split_once('='));
        let charset = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("charset"));
        let label = charset.map_or("", |(_, label)| label.trim().trim_matches('"'));
        let marked = Encoding::for_bom(&self.body).map(|(encoding, _)| encoding);
        marked.or_else(|| Encoding::for_label_no_replacement(label.as_bytes())).unwrap_or(UTF_8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbox::BodyCut;

    fn mask(secrets: &[&str], mut response: HttpResponse) -> HttpResponse {
        Masker::new(secrets.iter().map(|secret| secret.as_bytes())).mask(&mut response);
        response
    }

    fn with_body(body: impl AsRef<[u8]>) -> HttpResponse {
        HttpResponse { body: body.as_ref().to_vec().into(), ..HttpResponse::default() }
    }

    #[test]
    fn a_secret_is_masked_in_the_headers_and_the_body_even_if_it_is_cut_off() {
        for (body, expected) in [
            ("a hunter/2hunter/2 b hunter", "a **************** b ******"),
            (r"a hunter\u00", "a **********"),
            ("a %68unter%2", "a **********"),
            ("a hunter/2 b", "a ******** b"),
        ] {
            let mut response = HttpResponse { cut: Some(BodyCut::TooLarge), ..with_body(body) };
            response.headers.insert("location", HeaderValue::from_static("/?t=hunter%2F2"));
            let response = mask(&["hunter/2"], response);
            assert_eq!(response.body, expected);
            assert_eq!(response.headers["location"], "/?t=**********");
        }
    }

    #[test]
    fn a_secret_is_masked_however_it_is_escaped() {
        for (secret, echoed) in [
            ("ab/cdef", r"ab\/cdef"),
            (r#"ab"cd\ef"#, r#"ab\"cd\\ef"#),
            ("ab+cd=<f", r"ab\u002Bcd\u003d\u003cf"),
            ("pässw😀rd", r"p\u00e4ssw\ud83d\ude00rd"),
            ("pässword", r"p\u00c3\u00a4ssword"),
            ("ab+cd/ef=", "ab%2Bcd/ef%3d"),
            ("pässword", "p%C3%A4ssword"),
            ("ab cd+ef", "ab+cd%2Bef"),
            ("ab%41/ef", r"ab%41\/ef"),
            (r"ab\n/ef", "ab%5Cn%2Fef"),
            ("ab+cd/ef", r"ab%2Bcd\/ef"),
            ("ab+cd/ef", "ab%252Bcd%252Fef"),
            (r#"ab"cd/ef"#, r#"ab\\\"cd\\\/ef"#),
            ("a&b+c/ef", "a&amp;b&#43;c&#x2F;ef"),
            (" abcdef ", "abcdef"),
        ] {
            let around = |text: &str| format!(r#"{{"\u00e4 %20 \\":"{text}","%":"\ud83d&"}}"#);
            let response = mask(&[secret], with_body(around(echoed)));
            assert_eq!(response.body, around(&"*".repeat(echoed.len())), "{echoed}");
        }
    }

    #[test]
    fn a_secret_that_contains_another_is_masked_whole() {
        let response = mask(&["abcdef", "abcdef/ghi"], with_body("abcdef/ghi abcdef%2Fghi"));
        assert_eq!(response.body, "********** ************");
    }

    #[test]
    fn a_secret_is_masked_in_the_charset_of_the_body() {
        let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_be_bytes).collect::<Vec<_>>();
        for (body, charset, expected, expected_charset) in [
            (utf16("é hunter2"), "\"UTF-16BE\"", "é *******".as_bytes(), "utf-8"),
            (utf16("\u{feff}é hunter2"), "utf-8", "é *******".as_bytes(), "utf-8"),
            (b"\xe9 p\xe4ssword".to_vec(), "latin1", "é *********".as_bytes(), "utf-8"),
            (b"\xe9 hunter2".to_vec(), "latin1", &b"\xe9 *******"[..], "latin1"),
        ] {
            let content_type = |charset| format!("text/html; charset={charset}");
            let mut response = with_body(body);
            response.headers.insert(CONTENT_TYPE, content_type(charset).parse().unwrap());
            let response = mask(&["hunter2", "pässword"], response);
            assert_eq!(response.body, expected, "{charset}");
            assert_eq!(response.headers[CONTENT_TYPE], content_type(expected_charset));
        }
    }
}
