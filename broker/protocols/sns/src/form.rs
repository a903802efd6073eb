//! The parameters of a request in the AWS query protocol.
//!
//! A handler takes each parameter that it honors, and calls [`Form::finish`] before it has any effect.

use std::collections::BTreeMap;

use percent_encoding::percent_decode;

use crate::Error;

/// A full batch with ten attributes per message has about 360.
const PARAMETERS_MAX: usize = 4096;

/// The parameters that have not been taken yet.
#[derive(Debug, Clone, Default)]
pub(crate) struct Form(BTreeMap<String, String>);

impl Form {
    /// Adds URL-encoded parameters.
    pub(crate) fn decode(&mut self, encoded: &[u8]) -> Result<(), Error> {
        for pair in encoded.split(|byte| *byte == b'&').filter(|pair| !pair.is_empty()) {
            if self.0.len() == PARAMETERS_MAX {
                let reason = format!("must have at most {PARAMETERS_MAX} parameters");
                return Err(Error::parameter("the request", reason));
            }
            let mut parts = pair.splitn(2, |byte| *byte == b'=');
            let name = decode_text(parts.next().unwrap_or_default())?;
            self.insert(name, decode_text(parts.next().unwrap_or_default())?)?;
        }
        Ok(())
    }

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

    pub(crate) fn require(&mut self, name: &str) -> Result<String, Error> {
        self.take(name).ok_or_else(|| Error::parameter(name, "it is required"))
    }

    /// Takes a Boolean, which is false by default.
    pub(crate) fn flag(&mut self, name: &str) -> Result<bool, Error> {
        self.take(name).map_or(Ok(false), |text| parse_bool(name, &text))
    }

    /// Takes the items `NAME.KIND.1.FIELD` and so on, in order. A plain item has one field with an empty name.
    pub(crate) fn items(&mut self, name: &str, kind: &str) -> Result<Vec<Self>, Error> {
        // The form of an empty list.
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

    /// Takes a list of strings.
    pub(crate) fn strings(&mut self, name: &str) -> Result<Vec<String>, Error> {
        let value = |mut item: Self| {
            let text = item.take("").unwrap_or_default();
            item.finish().map(|()| text)
        };
        self.items(name, "member")?.into_iter().map(value).collect()
    }

    /// Takes the map `Attributes`.
    pub(crate) fn attributes(&mut self) -> Result<BTreeMap<String, String>, Error> {
        self.pairs("Attributes", "entry", ["key", "value"])
    }

    /// Takes the list `Tags`.
    pub(crate) fn tags(&mut self) -> Result<BTreeMap<String, String>, Error> {
        self.pairs("Tags", "member", ["Key", "Value"])
    }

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

    /// Rejects the parameters that remain.
    pub(crate) fn finish(self) -> Result<(), Error> {
        match self.0.keys().next() {
            Some(name) => Err(Error::parameter(excerpt(name), "it is unknown or not supported")),
            None => Ok(()),
        }
    }
}

/// AWS ignores the case of Booleans.
pub(crate) fn parse_bool(name: &str, text: &str) -> Result<bool, Error> {
    let invalid =
        |_| Error::parameter(name, format!("must be true or false, got {:?}", excerpt(text)));
    text.to_ascii_lowercase().parse().map_err(invalid)
}

/// Truncates a client's text to the length that an error message quotes.
pub(crate) fn excerpt(text: &str) -> &str {
    &text[..text.floor_char_boundary(300)]
}

fn decode_text(encoded: &[u8]) -> Result<String, Error> {
    let spaced: Vec<u8> =
        encoded.iter().map(|byte| if *byte == b'+' { b' ' } else { *byte }).collect();
    String::from_utf8(percent_decode(&spaced).collect())
        .map_err(|_| Error::parameter("the request", "its parameters must be UTF-8"))
}

/// Whether a policy is the JSON object without members.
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
