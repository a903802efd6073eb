//! Builds the XML of responses.

use std::collections::BTreeMap;
use std::fmt;

use quick_xml::escape::escape;

/// The XML namespace of the root element of each response.
pub(crate) const NAMESPACE: &str = "http://sns.amazonaws.com/doc/2010-03-31/";

/// A sequence of XML elements, which its methods append to.
#[derive(Debug, Default)]
pub(crate) struct Xml(String);

impl Xml {
    /// Appends the element `name` with the escaped `text`. Characters that XML cannot express
    /// become U+FFFD.
    pub(crate) fn text(self, name: &str, text: &str) -> Self {
        let text = text.replace(|character| !logmill_sqs::is_xml_character(character), "\u{fffd}");
        self.element(name, &escape(text.as_str()))
    }

    /// Appends the element `name` with `text`, unless that is `None`.
    pub(crate) fn optional(self, name: &str, text: Option<&str>) -> Self {
        match text {
            Some(text) => self.text(name, text),
            None => self,
        }
    }

    /// Appends the element `name`, which contains the elements of `content`.
    pub(crate) fn child(self, name: &str, content: &Self) -> Self {
        self.element(name, &content.0)
    }

    /// Appends the element `name`, with a `member` element for each of `members`.
    pub(crate) fn list(self, name: &str, members: impl IntoIterator<Item = Self>) -> Self {
        let mut list = Self::default();
        for member in members {
            list = list.child("member", &member);
        }
        self.child(name, &list)
    }

    /// Appends the element `name`, with an `entry` element that has a `key` and a `value` for each
    /// of `entries`.
    pub(crate) fn map(self, name: &str, entries: &BTreeMap<String, String>) -> Self {
        let mut map = Self::default();
        for (key, value) in entries {
            map = map.child("entry", &Self::default().text("key", key).text("value", value));
        }
        self.child(name, &map)
    }

    /// Appends the element `name`, whose `content` must already be valid XML.
    fn element(mut self, name: &str, content: &str) -> Self {
        self.0.extend(["<", name, ">", content, "</", name, ">"]);
        self
    }
}

impl fmt::Display for Xml {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_cannot_break_the_document() {
        let xml = Xml::default().list("L", [Xml::default().text("A", "<&\0")]);
        assert_eq!(xml.to_string(), "<L><member><A>&lt;&amp;\u{fffd}</A></member></L>");
    }
}
