//! The parameters of a request in the AWS query protocol, which is a URL-encoded form.
//!
//! A handler *takes* each parameter that it supports, which removes it from the form. It then calls
//! [`Form::finish`] before it has any effect, so that an unsupported parameter is rejected instead
//! of ignored.

use std::collections::BTreeMap;

use percent_encoding::percent_decode;

use crate::Error;

/// The maximum number of parameters in a request. A full batch with ten attributes per message has
/// about 360.
const PARAMETERS_MAX: usize = 4096;

/// The parameters of a request, or the fields of one list item, that a handler has not taken yet.
#[derive(Debug, Clone, Default)]
pub(crate) struct Form(BTreeMap<String, String>);

impl Form {
    /// Adds the URL-encoded parameters in `encoded`. Fails if one is repeated or not UTF-8, or if
    /// there are too many.
    pub(crate) fn decode(&mut self, encoded: &[u8]) -> Result<(), Error> {
        for pair in encoded.split(|byte| *byte == b'&').filter(|pair| !pair.is_empty()) {
            if self.0.len() == PARAMETERS_MAX {
                let reason = format!("must have at most {PARAMETERS_MAX} parameters");
                return Err(Error::parameter("the request", reason));
            }
            let mut parts = pair.splitn(2, |byte| *byte == b'=');
            let name = decode_text(parts.next().unwrap_or_default())?;
            let value = decode_text(parts.next().unwrap_or_default())?;
            self.insert(name, value)?;
        }
        Ok(())
    }

    /// Adds a parameter, and fails if the form already has it.
    fn insert(&mut self, name: String, value: String) -> Result<(), Error> {
        if self.0.contains_key(&name) {
            return Err(Error::parameter(excerpt(&name), "it is specified twice"));
        }
        self.0.insert(name, value);
        Ok(())
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(crate) fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    /// Takes the parameter `name`, and fails if it is missing.
    pub(crate) fn require(&mut self, name: &str) -> Result<String, Error> {
        self.take(name).ok_or_else(|| Error::parameter(name, "it is required"))
    }

    /// Takes the Boolean parameter `name`, which is false if it is absent.
    pub(crate) fn flag(&mut self, name: &str) -> Result<bool, Error> {
        match self.take(name) {
            Some(text) => parse_bool(name, &text),
            None => Ok(false),
        }
    }

    /// Takes the list or map `name`, whose parameters are `{name}.{kind}.{index}.{field}`, and
    /// returns a form with the fields of each item, ordered by index. An item that is a plain value
    /// has one field with an empty name.
    pub(crate) fn items(&mut self, name: &str, kind: &str) -> Result<Vec<Self>, Error> {
        // Clients encode an empty list as its name with an empty value.
        if self.get(name) == Some("") {
            self.0.remove(name);
        }

        let prefix = format!("{name}.{kind}.");
        let mut items = BTreeMap::<u32, Self>::new();
        for (key, value) in self.0.extract_if(.., |key, _| key.starts_with(&prefix)) {
            let rest = &key[prefix.len()..];
            let (index, field) = rest.split_once('.').unwrap_or((rest, ""));
            let index: u32 =
                index.parse().map_err(|_| Error::parameter(name, "an index is not a number"))?;
            items.entry(index).or_default().insert(field.to_owned(), value)?;
        }
        Ok(items.into_values().collect())
    }

    /// Takes the list of strings `name`, whose parameters are `{name}.member.{index}`.
    pub(crate) fn strings(&mut self, name: &str) -> Result<Vec<String>, Error> {
        let mut strings = Vec::new();
        for mut item in self.items(name, "member")? {
            strings.push(item.take("").unwrap_or_default());
            item.finish()?;
        }
        Ok(strings)
    }

    /// Takes the parameter `Attributes`, and returns each attribute's value by its name.
    pub(crate) fn attributes(&mut self) -> Result<BTreeMap<String, String>, Error> {
        self.pairs("Attributes", "entry", ["key", "value"])
    }

    /// Takes the parameter `Tags`, and returns each tag's value by its key.
    pub(crate) fn tags(&mut self) -> Result<BTreeMap<String, String>, Error> {
        self.pairs("Tags", "member", ["Key", "Value"])
    }

    /// Takes the [items](Self::items) of `name` as a map. `key` and `value` are the names of the
    /// two fields of an item. Fails if a key is missing or repeated.
    fn pairs(
        &mut self,
        name: &str,
        kind: &str,
        [key, value]: [&str; 2],
    ) -> Result<BTreeMap<String, String>, Error> {
        let mut pairs = Self::default();
        for mut item in self.items(name, kind)? {
            pairs.insert(item.require(key)?, item.take(value).unwrap_or_default())?;
            item.finish()?;
        }
        Ok(pairs.0)
    }

    /// Fails if any parameter has not been taken, since the operation does not support it.
    pub(crate) fn finish(self) -> Result<(), Error> {
        match self.0.keys().next() {
            Some(name) => Err(Error::parameter(excerpt(name), "it is unknown or not supported")),
            None => Ok(()),
        }
    }
}

/// Parses `true` or `false` in any letter case, as AWS does. `name` is the parameter to name in an
/// error.
pub(crate) fn parse_bool(name: &str, text: &str) -> Result<bool, Error> {
    let invalid =
        |_| Error::parameter(name, format!("must be true or false, got {:?}", excerpt(text)));
    text.to_ascii_lowercase().parse().map_err(invalid)
}

/// Truncates a client's text to the 300 bytes that an error message quotes.
pub(crate) fn excerpt(text: &str) -> &str {
    &text[..text.floor_char_boundary(300)]
}

/// Decodes a URL-encoded name or value, in which `+` is a space.
fn decode_text(encoded: &[u8]) -> Result<String, Error> {
    let spaced: Vec<u8> =
        encoded.iter().map(|byte| if *byte == b'+' { b' ' } else { *byte }).collect();
    String::from_utf8(percent_decode(&spaced).collect())
        .map_err(|_| Error::parameter("the request", "its parameters must be UTF-8"))
}

/// Whether `text` is the JSON object `{}`, with any whitespace.
pub(crate) fn is_empty_object(text: &str) -> bool {
    serde_json::from_str::<serde_json::Map<String, serde_json::Value>>(text)
        .is_ok_and(|members| members.is_empty())
}

#[cfg(test)]
impl Form {
    pub(crate) fn from_text(text: &str) -> Self {
        let mut form = Self::default();
        form.decode(text.as_bytes()).unwrap();
        form
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_are_ordered_by_number_and_decoded() {
        let mut form = Form::from_text("K.member.10=c&K.member.2=a+%2B%C3%A9&Tags=");
        assert_eq!(form.strings("K").unwrap(), ["a +é", "c"]);
        assert!(form.tags().unwrap().is_empty());
        form.finish().unwrap();
    }

    #[test]
    fn nothing_is_ignored() {
        let many: String = (0..=PARAMETERS_MAX).map(|number| number.to_string() + "&").collect();
        for bad in ["a=1&a=2", "a=%ff", many.as_str()] {
            assert!(Form::default().decode(bad.as_bytes()).is_err());
        }
        for bad in [
            "Tags.member.x.Key=a",
            "Tags.member.1.Key=a&Tags.member.1.Color=b",
            "Tags.member.1.Key=a&Tags.member.2.Key=a",
        ] {
            assert!(Form::from_text(bad).tags().is_err(), "{bad}");
        }
        assert!(Form::from_text("PhoneNumber=1").finish().is_err());
    }
}
