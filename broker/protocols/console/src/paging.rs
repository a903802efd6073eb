//! Divides long lists into pages, with links in both directions.
//!
//! The position in a list is a field of the URL query. A link changes only its own fields, so a page
//! can have several lists, and keeps the user's other choices.
//!
//! | The list | Is paged by |
//! |---|---|
//! | is in memory | [`Address::slice`] |
//! | comes from a request that can only continue | [`Address::continued`] |
//! | is stored in the partitions of a topic | `paging/partitions.rs` |

pub(crate) mod partitions;

use std::fmt;

use askama::Template;
use axum::extract::{FromRequestParts, Query};
use axum::http::Uri;
use axum::http::request::Parts;

use crate::{ErrorResponse, form, text};

/// The field with the cursors of the earlier pages of a [continued](Address::continued) list. Each
/// is percent-encoded, and followed by a comma.
const TRAIL: &str = "back";
/// The length of the field [`TRAIL`] above which its oldest cursors are dropped, in bytes.
const TRAIL_BYTES_MAX: usize = 8 * 1024;
/// The text of the link to the last page.
const LAST: &str = "Last";

/// The path and the URL query of a page.
#[derive(Debug, Clone)]
pub(crate) struct Address {
    path: String,
    fields: Vec<(String, String)>,
}

/// The links to the other pages of a list. It renders itself as HTML, which is empty without links.
#[derive(Template)]
#[template(path = "pager.html")]
pub(crate) struct Pager {
    /// The position in the list, such as `Page 2 of 5`. Empty if that is unknown.
    position: String,
    links: Vec<(&'static str, Address)>,
}

impl Pager {
    /// Omits the number of pages and the link to the last one, for a list that was read in part.
    pub(crate) fn without_end(mut self) -> Self {
        self.links.retain(|(text, _)| *text != LAST);
        Self { position: String::new(), ..self }
    }
}

/// The texts of the links of a [continued](Address::continued) list.
pub(crate) struct Labels {
    pub(crate) first: &'static str,
    pub(crate) previous: &'static str,
    pub(crate) next: &'static str,
}

impl Labels {
    pub(crate) const PAGES: Self =
        Self { first: "First page", previous: "Previous page", next: "Next page" };
}

impl<S: Sync> FromRequestParts<S> for Address {
    type Rejection = ErrorResponse;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ErrorResponse> {
        Self::parse(&parts.uri)
    }
}

impl Address {
    fn parse(uri: &Uri) -> Result<Self, ErrorResponse> {
        let Query(fields) =
            Query::try_from_uri(uri).map_err(|error| ErrorResponse::bad(error.body_text()))?;
        Ok(Self { path: uri.path().to_owned(), fields })
    }

    /// Returns the value of a field, which is empty if the field is missing.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.fields.iter().find(|(found, _)| found == name).map_or("", |(_, value)| value)
    }

    /// Returns this address with another value of a field. An empty value removes the field.
    pub(crate) fn with(&self, name: &str, value: impl ToString) -> Self {
        let (mut changed, value) = (self.clone(), value.to_string());
        changed.fields.retain(|(found, _)| found != name);
        if !value.is_empty() {
            changed.fields.push((name.to_owned(), value));
        }
        changed
    }

    /// Returns the index of the page that `field` selects. The field counts from 1.
    pub(crate) fn page_index(&self, field: &str) -> Result<usize, ErrorResponse> {
        let number = form::parse::<std::num::NonZeroUsize>("page", self.get(field))?;
        Ok(number.map_or(0, |number| number.get() - 1))
    }

    /// Selects one of a number of `pages` by `field`, and returns its index. A page past the end
    /// stands for the last one, since a list may shrink while it is shown.
    pub(crate) fn select(
        &self,
        field: &str,
        pages: usize,
    ) -> Result<(usize, Pager), ErrorResponse> {
        let index = self.page_index(field)?.min(pages.saturating_sub(1));
        let mut links = Vec::new();
        if index > 0 {
            links.push(("First", self.with(field, "")));
            links.push(("Previous", self.with(field, index)));
        }
        if index + 1 < pages {
            links.push(("Next", self.with(field, index + 2)));
            links.push((LAST, self.with(field, pages)));
        }
        Ok((index, Pager { position: format!("Page {} of {pages}", index + 1), links }))
    }

    /// Reduces `items` to the page that `field` selects. A page has `size` items.
    pub(crate) fn slice<T>(
        &self,
        field: &str,
        items: &mut Vec<T>,
        size: usize,
    ) -> Result<Pager, ErrorResponse> {
        let (index, pager) = self.select(field, items.len().div_ceil(size))?;
        items.drain(..index * size);
        items.truncate(size);
        Ok(pager)
    }

    /// Builds the links of a list whose cursor is in `field`, and whose next page has the cursor
    /// `next`. Such a list cannot be read backward, so each link carries the earlier cursors.
    pub(crate) fn continued(&self, field: &str, next: Option<String>, labels: &Labels) -> Pager {
        let (current, trail) = (self.get(field), self.get(TRAIL));
        let mut links = Vec::new();
        if !current.is_empty() {
            links.push((labels.first, self.with(field, "").with(TRAIL, "")));
        }
        if let Some(trail) = trail.strip_suffix(',') {
            let (older, previous) = trail.split_at(trail.rfind(',').map_or(0, |comma| comma + 1));
            let previous = percent_encoding::percent_decode_str(previous).decode_utf8_lossy();
            links.push((labels.previous, self.with(field, previous).with(TRAIL, older)));
        }
        if let Some(next) = next {
            let trail = format!("{trail}{},", text::encoded(current));
            let mut kept = trail.as_str();
            while kept.len() > TRAIL_BYTES_MAX {
                kept = kept.split_once(',').map_or("", |(_, newer)| newer);
            }
            links.push((labels.next, self.with(field, next).with(TRAIL, kept)));
        }
        Pager { position: String::new(), links }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path)?;
        for (index, (name, value)) in self.fields.iter().enumerate() {
            let separator = if index == 0 { '?' } else { '&' };
            write!(f, "{separator}{}={}", text::encoded(name), text::encoded(value))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn address(text: &str) -> Address {
        Address::parse(&text.parse().unwrap()).unwrap()
    }

    /// Follows a link, through its text form.
    pub(super) fn follow(pager: &Pager, label: &str) -> Option<Address> {
        let (_, target) = pager.links.iter().find(|(text, _)| *text == label)?;
        Some(address(&target.to_string()))
    }

    #[test]
    fn a_list_in_memory_is_paged_both_ways_and_other_fields_are_kept() {
        let slice = |at: &Address| {
            let mut items = vec![1, 2, 3, 4, 5];
            at.slice("page", &mut items, 2).map(|pager| (items, pager))
        };
        let (items, first) = slice(&address("/p?key=a%26b")).unwrap();
        assert_eq!(items, [1, 2]);
        assert!(follow(&first, "Previous").is_none());
        assert_eq!(follow(&first, "Next").unwrap().to_string(), "/p?key=a%26b&page=2");
        let (items, last) = slice(&address("/p?page=99")).unwrap();
        assert_eq!(items, [5]);
        assert!(follow(&last, "Next").is_none());
        assert_eq!(slice(&follow(&last, "Previous").unwrap()).unwrap().0, [3, 4]);
        assert!(slice(&address("/p?page=0")).is_err());
        assert_eq!(address("/p").slice("page", &mut vec![1], 2).unwrap().to_string().trim(), "");
    }

    #[test]
    fn a_continued_list_leads_back_through_its_cursors() {
        let pager =
            |at: &Address, next: &str| at.continued("after", Some(next.to_owned()), &Labels::PAGES);
        let mut at = address("/p");
        for cursor in ["a,b", "%41 &", "c"] {
            at = follow(&pager(&at, cursor), "Next page").unwrap();
        }
        for cursor in ["%41 &", "a,b", ""] {
            at = follow(&pager(&at, "x"), "Previous page").unwrap();
            assert_eq!(at.get("after"), cursor);
        }
        assert_eq!(at.to_string(), "/p");

        for _ in 0..20 {
            at = follow(&pager(&at, &"x".repeat(1000)), "Next page").unwrap();
        }
        assert!(at.get(TRAIL).len() <= TRAIL_BYTES_MAX);
        assert_eq!(follow(&pager(&at, "x"), "First page").unwrap().to_string(), "/p");
    }
}
