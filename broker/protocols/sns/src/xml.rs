//! Builds the XML of responses.

use std::collections::BTreeMap;
use std::fmt;

use quick_xml::escape::escape;

pub(crate) const NAMESPACE: &str = "http://sns.amazonaws.com/doc/2010-03-31/";

/// A sequence of elements.
#[derive(Debug, Default)]
pub(crate) struct Xml(String);

impl Xml {
    /// Adds an element with text. Characters that XML cannot express are replaced.
    pub(crate) fn text(self, name: &str, text: &str) -> Self {
        let text = text.replace(|character| !logmill_sqs::is_xml_character(character), "\u{fffd}");
        self.element(name, &escape(text.as_str()))
    }

    /// Adds an element if there is text for it.
    pub(crate) fn optional(self, name: &str, text: Option<&str>) -> Self {
        match text {
            Some(text) => self.text(name, text),
            None => self,
        }
    }

    /// Adds an element that contains others.
    pub(crate) fn child(self, name: &str, content: &Self) -> Self {
        self.element(name, &content.0)
    }

    pub(crate) fn list(self, name: &str, members: impl IntoIterator<Item = Self>) -> Self {
        let add = |list: Self, member: Self| list.child("member", &member);
        self.child(name, &members.into_iter().fold(Self::default(), add))
    }

    pub(crate) fn map(self, name: &str, entries: &BTreeMap<String, String>) -> Self {
        let mut map = Self::default();
        for (key, value) in entries {
            map = map.child("entry", &Self::default().text("key", key).text("value", value));
        }
        self.child(name, &map)
    }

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
