//! A record as conditions see it: the CEL variables `key`, `headers`, `fields` and `value`, and the
//! message attributes and the body that filter policies match.
//!
//! An *attribute* is a header with an application's data. It can have a data type, such as
//! `Number`, in a second header.
//!
//! A record of a fan-out topic can have a separate *message* for the subscribers with each
//! protocol, which they get instead of its value.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt;
use std::sync::OnceLock;

use cel::common::types::{
    CelBool, CelBytes, CelInt, CelList, CelMap, CelMapKey, CelNull, CelString,
};
use cel::common::value::Val;
use logmill_model::{
    DeathHistory, Header, HeaderRole, MessageAttribute, RecordRef, SubscriberProtocol, TTL_HEADER,
};
use serde::de::{DeserializeSeed, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::number::Number;
use super::repair::repair;
use crate::TooCostly;
use crate::limits::JSON_ELEMENTS_MAX;

/// The result of parsing a record's value, or its message for a subscriber, as JSON.
type Document<'r> = Result<Parsed<'r>, Unparsed>;

/// A JSON document as CEL values.
struct Parsed<'r> {
    root: Box<dyn Val + 'r>,
    /// Whether the parser has accepted the document only after [`repair`] replaced the parts that it
    /// does not support, such as those that are nested too deeply.
    is_repaired: bool,
}

/// Why a text has not been parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unparsed {
    NotJson,
    /// The text has more than [`JSON_ELEMENTS_MAX`] array items and object members.
    TooLarge,
}

/// A record that conditions are evaluated on. Each of its converted forms, such as its parsed
/// value, is computed when a condition first needs it, and is then shared by all conditions.
pub struct MatchInput<'r> {
    pub(super) record: RecordRef<'r>,
    /// The record's additional routing keys, from its headers.
    further_keys: OnceLock<Vec<&'r [u8]>>,
    key: OnceLock<Box<dyn Val + 'r>>,
    value: OnceLock<Document<'r>>,
    headers: OnceLock<Box<dyn Val + 'r>>,
    fields: OnceLock<Box<dyn Val + 'r>>,
    attributes: OnceLock<Box<dyn Val + 'r>>,
    /// For the queue, HTTP and HTTPS subscribers of a fan-out topic, the parsed message that
    /// replaces the record's value; `None` if the record has no message for that protocol.
    messages: [OnceLock<Option<Document<'r>>>; 3],
    queue_message_bytes: OnceLock<usize>,
    /// For a binding's copy, the record that it was made from, which parses the value once for
    /// both.
    original: Option<&'r dyn Original>,
}

/// A [`MatchInput`] whose lifetime is erased, so that a shorter-lived copy can share its parsed
/// value.
trait Original: Sync {
    fn shared_value(&self) -> Result<&dyn Val, Unparsed>;
    fn is_shared_value_repaired(&self) -> bool;
    fn shared_body(&self, protocol: Option<SubscriberProtocol>) -> Result<&dyn Val, TooCostly>;
}

impl Original for MatchInput<'_> {
    fn shared_value(&self) -> Result<&dyn Val, Unparsed> {
        self.value()
    }

    fn is_shared_value_repaired(&self) -> bool {
        self.is_value_repaired()
    }

    fn shared_body(&self, protocol: Option<SubscriberProtocol>) -> Result<&dyn Val, TooCostly> {
        self.body(protocol)
    }
}

impl<'r> MatchInput<'r> {
    pub fn new(record: RecordRef<'r>) -> Self {
        Self {
            record,
            further_keys: OnceLock::new(),
            key: OnceLock::new(),
            value: OnceLock::new(),
            headers: OnceLock::new(),
            fields: OnceLock::new(),
            attributes: OnceLock::new(),
            messages: Default::default(),
            queue_message_bytes: OnceLock::new(),
            original: None,
        }
    }

    /// Wraps `copy`, which is `original` with the headers that bindings have set.
    pub(super) fn from_copy(copy: RecordRef<'r>, original: &'r MatchInput<'_>) -> Self {
        let mut input = Self::new(copy);
        input.original = Some(original);
        input
    }

    /// Returns the keys that literal keys and patterns are compared with: the record's own, which
    /// may be `None`, and any [additional ones](Header::AMQP_ROUTING_KEY).
    pub(super) fn routing_keys(&self) -> impl Iterator<Item = Option<&'r [u8]>> {
        let further = self.further_keys.get_or_init(|| {
            let headers = self.record.headers_with_roles();
            let keys = headers.filter(|(role, name, _)| {
                *role == HeaderRole::Native && *name == Header::AMQP_ROUTING_KEY
            });
            keys.map(|(.., key)| key).collect()
        });
        std::iter::once(self.record.key).chain(further.iter().copied().map(Some))
    }

    /// The CEL variable `key`: a string, or bytes if the key is not UTF-8, or null if the record
    /// has none.
    pub(super) fn key(&self) -> &(dyn Val + 'r) {
        &**self.key.get_or_init(|| self.record.key.map_or_else(|| Box::new(CelNull) as _, text))
    }

    /// The record's value, parsed as JSON. That of a tombstone is null.
    pub(super) fn value(&self) -> Result<&(dyn Val + 'r), Unparsed> {
        if let Some(original) = self.original {
            return original.shared_value();
        }
        borrow(self.value.get_or_init(|| to_document(self.record.value.unwrap_or(b"null"))))
    }

    /// Whether the [value](Self::value) has been parsed, and parts of it were replaced for that.
    pub(super) fn is_value_repaired(&self) -> bool {
        match self.original {
            Some(original) => original.is_shared_value_repaired(),
            None => matches!(self.value.get(), Some(Ok(Parsed { is_repaired: true, .. }))),
        }
    }

    /// Returns the body that a filter policy matches, parsed as JSON: the record's message for
    /// subscribers with `protocol`, or else its value. As in SNS, invalid JSON becomes null. JSON
    /// with too many elements is an error, because the record may match.
    pub(super) fn body(
        &self,
        protocol: Option<SubscriberProtocol>,
    ) -> Result<&(dyn Val + 'r), TooCostly> {
        if let Some(original) = self.original {
            return original.shared_body(protocol);
        }
        let message = protocol.and_then(|protocol| {
            let [queue, http, https] = &self.messages;
            let cell = match protocol {
                SubscriberProtocol::Queue => queue,
                SubscriberProtocol::Http => http,
                SubscriberProtocol::Https => https,
            };
            cell.get_or_init(|| message_for(self.record, protocol)).as_ref()
        });
        match message.map_or_else(|| self.value(), borrow) {
            Ok(body) => Ok(body),
            Err(Unparsed::NotJson) => Ok(&CelNull),
            Err(Unparsed::TooLarge) => Err(TooCostly),
        }
    }

    /// The CEL variable `headers`: a map of all headers by name. Of repeated headers, the first
    /// counts.
    pub(super) fn headers(&self) -> &(dyn Val + 'r) {
        let convert = || {
            let mut headers: HashMap<CelMapKey<'r>, Box<dyn Val + 'r>> = HashMap::new();
            for (name, value) in self.record.headers() {
                let name = CelMapKey::String(CelString::from(name));
                headers.entry(name).or_insert_with(|| text(value));
            }
            Box::new(CelMap::from(headers)) as _
        };
        &**self.headers.get_or_init(convert)
    }

    /// The CEL variable `fields`: a map of the application's headers with their types, as a headers
    /// exchange of AMQP sees them.
    pub(super) fn fields(&self) -> &(dyn Val + 'r) {
        &**self.fields.get_or_init(|| fields(self.record))
    }

    /// Returns the attributes that a filter policy matches, as a map without the binary ones. Null
    /// if the record has no attributes.
    pub(super) fn attributes(&self) -> &(dyn Val + 'r) {
        &**self.attributes.get_or_init(|| attributes(self.record))
    }

    /// Returns the [size](subscriber_message_bytes) of the record's message for a subscribed queue,
    /// in bytes.
    pub(super) fn queue_message_bytes(&self) -> usize {
        *self
            .queue_message_bytes
            .get_or_init(|| subscriber_message_bytes(self.record, SubscriberProtocol::Queue))
    }
}

/// Returns the size of the message that a subscriber with `protocol` gets for `record`, in bytes:
/// its text and its attributes, without any JSON envelope.
pub fn subscriber_message_bytes(record: RecordRef<'_>, protocol: SubscriberProtocol) -> usize {
    let types = data_types(record);
    let body = record.control(&protocol.message_header()).or(record.value);
    let mut bytes = body.unwrap_or_default().len();
    for (role, name, value) in record.headers_with_roles() {
        if !role.is_metadata(name) && !value.is_empty() {
            let data_type = types.get(name).copied().unwrap_or(MessageAttribute::TEXT.as_bytes());
            bytes += name.len() + data_type.len() + value.len();
        }
    }
    bytes
}

/// Returns the data type of each attribute that has one, by the attribute's name. The first of each
/// name wins.
fn data_types<'r>(record: RecordRef<'r>) -> HashMap<&'r str, &'r [u8]> {
    let mut types: HashMap<&'r str, &'r [u8]> = HashMap::new();
    for (role, name, value) in record.headers_with_roles() {
        if let (HeaderRole::Native, Some(name)) =
            (role, name.strip_prefix(Header::ATTRIBUTE_TYPE_PREFIX))
        {
            types.entry(name).or_insert(value);
        }
    }
    types
}

/// Builds the CEL variable `fields`: a map from the name of each of the application's headers to
/// its typed value.
fn fields<'r>(record: RecordRef<'r>) -> Box<dyn Val + 'r> {
    let types = data_types(record);
    let mut map: HashMap<CelMapKey<'r>, Box<dyn Val + 'r>> = HashMap::new();
    let mut add = |name: &'r str, value: Box<dyn Val + 'r>| {
        map.entry(CelMapKey::String(CelString::from(name))).or_insert(value);
    };
    for (role, name, value) in record.headers_with_roles() {
        match (role, name) {
            (HeaderRole::Native, Header::AMQP_OPAQUE) => {
                if let Ok(name) = str::from_utf8(value) {
                    add(name, Box::new(CelNull));
                }
            }
            (HeaderRole::Native, TTL_HEADER) => {}
            _ if role.is_metadata(name) => {}
            (HeaderRole::Null, _) => add(name, Box::new(CelNull)),
            _ => add(name, field(types.get(name).copied().unwrap_or_default(), value)),
        }
    }

    // AMQP clients see these headers on a dead letter.
    if let Some(history) = record.control(DeathHistory::HEADER).and_then(DeathHistory::decode) {
        add(DeathHistory::X_DEATH, Box::new(CelNull));
        let published = record.control(Header::AMQP_EXCHANGE).unwrap_or_default();
        let published = String::from_utf8_lossy(published);
        for (name, value) in history.first_death_headers(&published) {
            add(name, Box::new(CelString::from(value.to_owned())));
        }
    }
    Box::new(CelMap::from(map))
}

/// Converts a header's `value` to a number or a Boolean if `data_type` says so, and to text
/// otherwise.
fn field<'r>(data_type: &[u8], value: &'r [u8]) -> Box<dyn Val + 'r> {
    match data_type {
        b"Number" | b"String.boolean" => Json::parse(value).unwrap_or_else(|_| text(value)),
        _ => text(value),
    }
}

/// Parses the message that `record` has for subscribers with `protocol`, or returns `None` if it
/// has none of its own.
fn message_for<'r>(record: RecordRef<'r>, protocol: SubscriberProtocol) -> Option<Document<'r>> {
    let name = protocol.message_header();
    let message: &'r [u8] = record.control(&name)?;
    Some(to_document(message))
}

/// Parses `text`, if necessary after a [`repair`].
fn to_document(text: &[u8]) -> Document<'_> {
    match Json::parse(text).map_err(Unparsed::from) {
        Ok(root) => Ok(Parsed { root, is_repaired: false }),
        Err(Unparsed::NotJson) => {
            Ok(Parsed { root: Json::parse_repaired(text)?, is_repaired: true })
        }
        Err(Unparsed::TooLarge) => Err(Unparsed::TooLarge),
    }
}

impl From<serde_json::Error> for Unparsed {
    fn from(error: serde_json::Error) -> Self {
        // `serde_json` classifies a visitor's errors as data errors, and `Json` fails only at
        // `JSON_ELEMENTS_MAX`.
        if error.is_data() { Self::TooLarge } else { Self::NotJson }
    }
}

fn borrow<'a, 'r>(document: &'a Document<'r>) -> Result<&'a (dyn Val + 'r), Unparsed> {
    match document {
        Ok(parsed) => Ok(&*parsed.root),
        Err(why) => Err(*why),
    }
}

/// Builds the map of a record's attributes that a filter policy matches, without the binary ones.
/// Returns null if the record has no attributes.
fn attributes<'r>(record: RecordRef<'r>) -> Box<dyn Val + 'r> {
    let mut values: HashMap<&'r str, &'r [u8]> = HashMap::new();
    for (role, name, value) in record.headers_with_roles() {
        if !role.is_metadata(name) && !value.is_empty() {
            values.entry(name).or_insert(value);
        }
    }
    if values.is_empty() {
        return Box::new(CelNull);
    }

    let types = data_types(record);
    let mut map: HashMap<CelMapKey<'r>, Box<dyn Val + 'r>> = HashMap::new();
    for (name, value) in values {
        if let Some(value) = attribute(types.get(name).copied().unwrap_or_default(), value) {
            map.insert(CelMapKey::String(CelString::from(name)), value);
        }
    }
    Box::new(CelMap::from(map))
}

/// Converts an attribute's `value` according to its `data_type`, where the default is a string.
/// `None` if it is binary, or not valid for its type.
fn attribute<'r>(data_type: &[u8], value: &'r [u8]) -> Option<Box<dyn Val + 'r>> {
    let string = str::from_utf8(value).ok()?;
    match str::from_utf8(data_type).ok()? {
        "String.Array" | "Number.Array" => Json::parse(value).ok(),
        binary if binary.starts_with("Binary") => None,
        numeric if numeric.starts_with("Number") => {
            let number = string.parse::<f64>().ok().filter(|number| number.is_finite())?;
            Some(Number::from(number).into_value())
        }
        _ => Some(text(value)),
    }
}

/// Converts `bytes` to a CEL string, or to CEL bytes if they are not UTF-8.
fn text<'r>(bytes: &'r [u8]) -> Box<dyn Val + 'r> {
    match str::from_utf8(bytes) {
        Ok(text) => Box::new(CelString::from(text)),
        Err(_) => Box::new(CelBytes::from(bytes)),
    }
}

/// Converts a JSON document to CEL values while it is parsed. Strings without escapes are borrowed.
///
/// There is no intermediate `serde_json::Value`, which would use several times as much memory.
/// Recursion is bounded, since the parser rejects more than 128 levels.
struct Json<'r> {
    /// The part of the document that follows the last number whose source text was needed.
    rest: &'r [u8],
    /// How many numbers the parser has read in the field `rest`: those after the last number whose
    /// source text was needed.
    numbers: usize,
    /// How many more array items and object members the document may have.
    elements_left: usize,
}

/// An object's key, which is borrowed from the document unless it has escapes.
#[derive(Deserialize)]
struct Text<'r>(#[serde(borrow)] Cow<'r, str>);

impl<'r> Json<'r> {
    /// Parses `document`. A data error means that it has more than [`JSON_ELEMENTS_MAX`] elements.
    fn parse(document: &'r [u8]) -> serde_json::Result<Box<dyn Val + 'r>> {
        let mut parser = serde_json::Deserializer::from_slice(document);
        let mut json = Self { rest: document, numbers: 0, elements_left: *JSON_ELEMENTS_MAX };
        let value = parser.deserialize_any(&mut json)?;
        parser.end()?;
        Ok(value)
    }

    /// Parses a `document` that [`parse`](Self::parse) rejects, after [`repair`] has replaced the
    /// parts that the parser does not support. Strings are copied, and numbers beyond 64 bits or with
    /// a fraction or an exponent are only as exact as doubles.
    fn parse_repaired(document: &[u8]) -> Result<Box<dyn Val + 'r>, Unparsed> {
        let repaired = repair(document).ok_or(Unparsed::NotJson)?;
        let mut parser = serde_json::Deserializer::from_reader(repaired.as_slice());
        let mut json = Self { rest: &[], numbers: 0, elements_left: *JSON_ELEMENTS_MAX };
        Ok(Deserializer::<'r>::deserialize_any(&mut parser, &mut json)?)
    }

    /// Finds the source text of the number that was read last, without its sign. The parser does
    /// not provide that.
    fn last_number(&mut self) -> Option<&'r str> {
        let mut number: &'r [u8] = &[];
        for _ in 0..std::mem::take(&mut self.numbers) {
            let mut is_quoted = false;
            let mut is_escaped = false;
            let start = self.rest.iter().position(|byte| {
                is_quoted ^= *byte == b'"' && !is_escaped;
                is_escaped = *byte == b'\\' && !is_escaped;
                !is_quoted && byte.is_ascii_digit()
            })?;
            let rest: &'r [u8] = &self.rest[start..];
            let length = rest.iter().take_while(|byte| b"0123456789.eE+-".contains(byte)).count();
            (number, self.rest) = rest.split_at(length);
        }
        str::from_utf8(number).ok()
    }
}

impl<'r> DeserializeSeed<'r> for &mut Json<'r> {
    type Value = Box<dyn Val + 'r>;

    fn deserialize<D: Deserializer<'r>>(self, value: D) -> Result<Self::Value, D::Error> {
        if self.elements_left == 0 {
            return Err(serde::de::Error::custom("too many elements"));
        }
        self.elements_left -= 1;
        value.deserialize_any(self)
    }
}

impl<'r> Visitor<'r> for &mut Json<'r> {
    type Value = Box<dyn Val + 'r>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(Box::new(CelNull))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Self::Value, E> {
        Ok(Box::new(CelBool::from(value)))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Self::Value, E> {
        self.numbers += 1;
        Ok(Box::new(CelInt::from(number)))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Self::Value, E> {
        self.numbers += 1;
        Ok(Number::from(i128::from(number)).into_value())
    }

    fn visit_f64<E>(self, number: f64) -> Result<Self::Value, E> {
        self.numbers += 1;
        Ok(Number::from_parsed(number, || self.last_number()).into_value())
    }

    fn visit_borrowed_str<E>(self, text: &'r str) -> Result<Self::Value, E> {
        Ok(Box::new(CelString::from(text)))
    }

    fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
        Ok(Box::new(CelString::from(text.to_owned())))
    }

    fn visit_seq<A: SeqAccess<'r>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element_seed(&mut *self)? {
            list.push(item);
        }
        Ok(Box::new(CelList::from(list)))
    }

    fn visit_map<A: MapAccess<'r>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let mut map = HashMap::new();
        while let Some(Text(name)) = fields.next_key()? {
            let value = fields.next_value_seed(&mut *self)?;
            map.insert(CelMapKey::String(CelString::from(name)), value);
        }
        Ok(Box::new(CelMap::from(map)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_with_too_many_elements_is_not_parsed() {
        for (elements_left, is_parsed) in [(4, true), (3, false)] {
            let mut json = Json { rest: &[], numbers: 0, elements_left };
            let mut parser = serde_json::Deserializer::from_slice(br#"[1, {"a": [2]}]"#);
            assert_eq!(parser.deserialize_any(&mut json).is_ok(), is_parsed);
        }
    }
}
