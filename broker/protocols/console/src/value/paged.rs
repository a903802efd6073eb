//! Shows a value of any size completely, on as many pages as that takes.

use std::borrow::Cow;

use askama::Template;

use super::{JsonStyle, SHOWN_BYTES_MAX, TOMBSTONE, hexadecimal_lines, is_json, reformat, visible};
use crate::ErrorResponse;
use crate::paging::{Address, Pager};

/// The maximum size of pretty-printed JSON, in bytes. A larger value is shown as it is stored.
const INDENTED_BYTES_MAX: usize = 512 * 1024;
/// The bytes of a binary value on one page.
const BINARY_PAGE_BYTES: usize = 16 * 1024;

/// The selected page of a value. It renders itself as HTML.
#[derive(Template)]
#[template(path = "value.html")]
pub(crate) struct Paged {
    text: String,
    pager: Pager,
}

impl Paged {
    /// Formats the page of a value that the field `part` selects. `None` is a tombstone.
    pub(crate) fn new(value: Option<&[u8]>, address: &Address) -> Result<Self, ErrorResponse> {
        let content = Content::new(value);
        let (index, pager) = address.select("part", content.pages())?;
        Ok(Self { text: content.page(index), pager })
    }
}

/// Formats a value completely, or returns `None` if it needs more than one page.
pub(crate) fn single_page(value: Option<&[u8]>) -> Option<String> {
    let content = Content::new(value);
    (content.pages() <= 1).then(|| content.page(0))
}

enum Content<'a> {
    Text(Cow<'a, str>),
    Binary(&'a [u8]),
}

impl<'a> Content<'a> {
    fn new(value: Option<&'a [u8]>) -> Self {
        let Some(value) = value else { return Self::Text(TOMBSTONE.into()) };
        let Ok(text) = std::str::from_utf8(value) else { return Self::Binary(value) };
        if text.len() <= INDENTED_BYTES_MAX && is_json(text) {
            let indented = reformat(text, JsonStyle::Indented { bytes_max: INDENTED_BYTES_MAX });
            if indented.len() <= INDENTED_BYTES_MAX {
                return Self::Text(indented.into());
            }
        }
        Self::Text(text.into())
    }

    fn pages(&self) -> usize {
        match self {
            Self::Text(text) => text.len().div_ceil(SHOWN_BYTES_MAX),
            Self::Binary(bytes) => bytes.len().div_ceil(BINARY_PAGE_BYTES),
        }
    }

    fn page(&self, index: usize) -> String {
        match self {
            Self::Text(text) => {
                let start = |index: usize| text.floor_char_boundary(index * SHOWN_BYTES_MAX);
                visible(&text[start(index)..start(index + 1)])
            }
            Self::Binary(bytes) => {
                let page = bytes.chunks(BINARY_PAGE_BYTES).nth(index).unwrap_or_default();
                format!("{} bytes, binary:\n{}", bytes.len(), hexadecimal_lines(page))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joined(value: &[u8]) -> String {
        let content = Content::new(Some(value));
        (0..content.pages()).map(|index| content.page(index)).collect()
    }

    #[test]
    fn the_pages_of_a_value_add_up_to_all_of_it() {
        let text = format!("{}end", "€".repeat(100_000));
        assert_eq!(joined(text.as_bytes()), text);
        assert_eq!(single_page(Some(text.as_bytes())), None);

        let json = |count| format!("[{}8]", "7,".repeat(count));
        assert_eq!(
            joined(json(20_000).as_bytes()),
            format!("[\n{}  8\n]", "  7,\n".repeat(20_000))
        );
        assert_eq!(joined(json(200_000).as_bytes()), json(200_000), "too long with indents");

        let binary = joined(&[0xff; 40_000]);
        assert_eq!(binary.matches("ff").count(), 40_000);
        assert_eq!(single_page(Some(b"a\r\nb")).as_deref(), Some("a\\r\nb"));
        assert_eq!(single_page(Some(b"")).as_deref(), Some(""));
    }
}
