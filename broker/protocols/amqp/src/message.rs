//! Converts between AMQP messages and records. This module performs no IO.
//!
//! | A message | Its record |
//! |---|---|
//! | body | value |
//! | routing key | key; none if it is empty |
//! | exchange | header `amqp-exchange`; none for the default exchange |
//! | properties, including all headers | header `amqp-properties`, as on the wire |
//! | a header with a simple value | also a data header with its text, and one with its type as in SQS |
//! | any other header | also its name in a header `amqp-opaque` |
//! | `expiration` | also the control header `ttl` |
//! | each key in `CC` and `BCC` | also a header `amqp-routing-key`. `BCC` is removed from the properties |
//! | `priority` | also the header `amqp-priority`, unless it is 0 |

use std::borrow::Cow;
use std::collections::HashSet;

use amq_protocol::types::{AMQPValue, ShortString};
use bytes::Bytes;
use logmill_model::limits::{HEADERS_MAX, VALUE_BYTES_MAX};
use logmill_model::{DeathHistory, Header, HeaderRole, Record, TTL_HEADER, Timestamp};

use crate::deaths::CC;
use crate::error::{Code, Result};
use crate::frame::check_name;
use crate::properties::{
    self, DELIVERY_MODE, EXPIRATION, Field, HEADERS, PRIORITY, Properties, REPLY_TO, USER_ID,
};
use crate::short_string::short;
use crate::{deaths, limits};

/// The name of the pseudo-queue for RabbitMQ's direct reply-to, from which a requester consumes its
/// replies.
pub(crate) const DIRECT_REPLY_TO: &str = "amq.rabbitmq.reply-to";
/// The record header with a message's encoded AMQP properties.
const PROPERTIES: &str = Header::AMQP_PROPERTIES;
/// The name of the AMQP header with additional routing keys that, unlike those in [`CC`], consumers
/// do not see.
const BCC: &[u8] = b"BCC";
/// The AMQP header with the number of earlier deliveries of a message from a quorum queue.
const DELIVERY_COUNT: &str = "x-delivery-count";
/// The AMQP header that has a record's key if that is not a valid routing key.
const FULL_KEY: &str = "x-logmill-key";
/// The AMQP header with the number of record headers that a delivery lacks, such as because they
/// did not fit.
const OMITTED_HEADERS: &str = "x-logmill-omitted-headers";
/// The encoded `delivery_mode` of a persistent message, which a record from another protocol gets.
const PERSISTENT: &[u8] = &[2];
/// The size of a delivery's header table beyond which headers that did not come over AMQP are
/// omitted, in bytes. All properties must fit into one frame.
const TABLE_BYTES_MAX: usize = limits::FRAME_BYTES_MAX as usize - 4096;

/// A message as a client has published it.
pub(crate) struct Message<'a> {
    pub(crate) exchange: &'a str,
    pub(crate) routing_key: &'a str,
    pub(crate) properties: Bytes,
    pub(crate) body: Bytes,
}

/// The state of the publishing channel that is needed to validate and convert a message.
pub(crate) struct Publisher<'a> {
    /// The connection's user name, which the property `user_id` must match.
    pub(crate) user: &'a str,
    /// The queue for the channel's direct replies; `None` if the channel has no direct reply-to
    /// consumer.
    pub(crate) reply_queue: Option<&'a str>,
    pub(crate) now: Timestamp,
}

impl Message<'_> {
    /// Validates the message, and converts it to a record as the table in this module's header
    /// shows.
    pub(crate) fn into_record(self, publisher: &Publisher<'_>) -> Result<Record> {
        check_name("a routing key", self.routing_key)?;
        let malformed = || Code::BadFrame.error("the properties of a message are malformed");
        let mut properties = Properties::parse(&self.properties).ok_or_else(malformed)?;
        let mut headers = Vec::new();
        let fields = properties.headers().ok_or_else(malformed)?;
        for field in &fields {
            add_routing_keys(&mut headers, field)?;
            add_readable(&mut headers, field);
        }

        if let Some(user) = properties.0[USER_ID]
            && user != publisher.user.as_bytes()
        {
            return Err(Code::PreconditionFailed.error(format!(
                "user_id property set to '{}' but authenticated user was '{}'",
                user.escape_ascii(),
                publisher.user
            )));
        }
        if let Some(expiration) = properties.0[EXPIRATION] {
            let parsed = str::from_utf8(expiration).ok().and_then(|text| text.parse::<u64>().ok());
            let Some(ms @ ..=limits::EXPIRY_MS_MAX) = parsed else {
                let text = format!("invalid expiration '{}'", expiration.escape_ascii());
                return Err(Code::PreconditionFailed.error(text));
            };
            headers.push(Header::new(TTL_HEADER, ms.to_string()));
        }
        if let Some(&[priority @ 1..=u8::MAX]) = properties.0[PRIORITY] {
            headers.push(Header::new(Header::AMQP_PRIORITY, priority.to_string()));
        }

        // Consumers get the properties as published, except for the real name of a reply queue, and
        // without `BCC`.
        let published = properties;
        if properties.0[REPLY_TO] == Some(DIRECT_REPLY_TO.as_bytes()) {
            let missing = || Code::PreconditionFailed.error("fast reply consumer does not exist");
            properties.0[REPLY_TO] = Some(publisher.reply_queue.ok_or_else(missing)?.as_bytes());
        }
        let visible: Vec<u8>;
        if fields.iter().any(|field| field.name == BCC) {
            let others = fields.iter().filter(|field| field.name != BCC);
            visible = others.flat_map(|field| field.encoded).copied().collect();
            properties.0[HEADERS] = Some(&visible);
        }
        let stored = if properties == published {
            self.properties.clone()
        } else {
            properties.encode().into()
        };
        headers.push(Header::new(PROPERTIES, stored));

        if !self.exchange.is_empty() {
            headers.push(Header::new(Header::AMQP_EXCHANGE, self.exchange.to_owned()));
        }
        let key = (!self.routing_key.is_empty()).then(|| Bytes::from(self.routing_key.to_owned()));
        Ok(Record { key, value: Some(self.body), headers, create_ts: publisher.now })
    }
}

/// Rejects a message whose announced body of this many `bytes` no topic would accept, before the
/// body arrives.
pub(crate) fn check_size(bytes: u64) -> Result<()> {
    if bytes <= VALUE_BYTES_MAX as u64 {
        return Ok(());
    }
    Err(Code::PreconditionFailed
        .error(format!("message size {bytes} is larger than max size {VALUE_BYTES_MAX}")))
}

/// If `field` is `CC` or `BCC`, adds a record header for each of its routing keys. As in RabbitMQ,
/// only the strings in its array count.
fn add_routing_keys(headers: &mut Vec<Header>, field: &Field<'_>) -> Result<()> {
    if ![CC, BCC].contains(&field.name) {
        return Ok(());
    }
    let keys = field.value.as_array().ok_or_else(|| {
        let name = field.name.escape_ascii();
        Code::PreconditionFailed.error(format!("invalid header '{name}': must be an array"))
    })?;
    for key in keys.as_slice().iter().filter_map(AMQPValue::as_long_string) {
        if headers.len() >= HEADERS_MAX {
            return Err(Code::PreconditionFailed.error(format!(
                "a message must have at most {HEADERS_MAX} headers and routing keys"
            )));
        }
        headers.push(Header::new(Header::AMQP_ROUTING_KEY, key.as_bytes().to_vec()));
    }
    Ok(())
}

/// Returns the additional routing keys of a message, which came from its `CC` and `BCC`.
pub(crate) fn further_keys(record: &Record) -> impl Iterator<Item = &[u8]> {
    let keys = record.headers.iter().filter(|header| header.is_control(Header::AMQP_ROUTING_KEY));
    keys.map(|header| &header.value[..])
}

/// Adds the record headers through which modules, bindings and other protocols can read the AMQP
/// header `field`. For a value without a text form, only the name is recorded.
fn add_readable(headers: &mut Vec<Header>, field: &Field<'_>) {
    if field.name == BCC {
        return;
    }
    let Ok(name) = str::from_utf8(field.name) else { return };
    if matches!(field.value, AMQPValue::Void) {
        headers.push(Header::null(name));
    } else if let Some((value, data_type)) = readable(&field.value) {
        headers.push(Header::data(name, value));
        headers.extend(data_type.map(|data_type| Header::new(type_header(name), data_type)));
    } else {
        headers.push(Header::new(Header::AMQP_OPAQUE, name.to_owned()));
    }
}

/// Returns the text of a string, number, Boolean or timestamp, and its data type as SQS names it,
/// which is `None` for a string. Returns `None` for any other value.
pub(crate) fn readable(value: &AMQPValue) -> Option<(Vec<u8>, Option<&'static str>)> {
    let number = match value {
        AMQPValue::Boolean(flag) => return Some((flag.to_string().into(), Some("String.boolean"))),
        AMQPValue::LongString(_) | AMQPValue::ByteArray(_) => {
            return Some((properties::as_bytes(value)?.to_vec(), None));
        }
        AMQPValue::Float(number) if number.is_finite() => number.to_string(),
        AMQPValue::Double(number) if number.is_finite() => number.to_string(),
        AMQPValue::Timestamp(seconds) => seconds.to_string(),
        other => properties::as_integer(other)?.to_string(),
    };
    Some((number.into(), Some("Number")))
}

/// Returns the name of the record header that stores the data type of the header `name`.
fn type_header(name: &str) -> String {
    [Header::ATTRIBUTE_TYPE_PREFIX, name].concat()
}

/// A record as a client receives it.
#[derive(Debug)]
pub(crate) struct Rendered<'a> {
    pub(crate) exchange: ShortString,
    pub(crate) routing_key: ShortString,
    /// The encoded properties for the content header.
    pub(crate) properties: Cow<'a, [u8]>,
    pub(crate) body: &'a [u8],
}

/// Renders any record as a message. The properties are the published bytes, unless the record's
/// headers have changed, it was dead-lettered, or it has a key that is not a valid routing key.
/// `delivery_count` is the value for the header `x-delivery-count`, if the message should have one.
pub(crate) fn render(record: &Record, delivery_count: Option<u32>) -> Rendered<'_> {
    let history = DeathHistory::from_record(record);
    let published = record.control(Header::AMQP_EXCHANGE).map(|name| String::from_utf8_lossy(name));
    let published = published.unwrap_or_default();
    let exchange = history.as_ref().map_or(&*published, |history| history.exchange.as_str());
    let key = record.key.as_deref().unwrap_or_default();
    let routing_key = short(&String::from_utf8_lossy(key));
    let full_key = (routing_key.as_str().as_bytes() != key).then_some(key);
    Rendered {
        exchange: short(exchange),
        routing_key,
        properties: render_properties(
            record,
            history.as_ref(),
            &published,
            delivery_count,
            full_key,
        ),
        body: record.value.as_deref().unwrap_or_default(),
    }
}

/// Encodes the properties of a delivery of `record`. `history` says how it was dead-lettered, if it
/// was, and `exchange` is the one that it was published to. `delivery_count` is the value for the
/// header `x-delivery-count`, if any. `full_key` is the record's key if that is not a valid routing
/// key.
fn render_properties<'a>(
    record: &'a Record,
    history: Option<&DeathHistory>,
    exchange: &str,
    delivery_count: Option<u32>,
    full_key: Option<&[u8]>,
) -> Cow<'a, [u8]> {
    // The clients of other protocols can set this header to anything.
    let stored = record.control(PROPERTIES).and_then(|bytes| {
        let properties = Properties::parse(bytes)?;
        Some((&bytes[..], properties, properties.headers()?))
    });
    let (bytes, mut properties, mut fields) = match stored {
        Some((bytes, properties, fields)) => (Some(bytes), properties, fields),
        None => {
            let mut properties = Properties::default();
            properties.0[DELIVERY_MODE] = Some(PERSISTENT);
            (None, properties, Vec::new())
        }
    };

    let published_count = fields.len();
    retain_current(&mut fields, record);
    let has_all_fields = fields.len() == published_count;

    let mut names: HashSet<&[u8]> = fields.iter().map(|field| field.name).collect();
    let replaced = [delivery_count.map(|_| DELIVERY_COUNT), full_key.map(|_| FULL_KEY)];
    for name in replaced.into_iter().flatten() {
        names.insert(name.as_bytes());
        fields.retain(|field| field.name != name.as_bytes());
    }

    // Headers that the published properties lack, such as those that a binding or another protocol
    // has set.
    let gained = record
        .headers
        .iter()
        .filter(|header| is_visible(header) && !names.contains(header.name.as_bytes()))
        .map(|header| match header.role {
            HeaderRole::Null => (&*header.name, AMQPValue::Void),
            HeaderRole::Native | HeaderRole::Data => {
                (&*header.name, properties::text(&header.value))
            }
        });
    let key = full_key.map(|key| (FULL_KEY, properties::text(key)));
    let added: Vec<(&str, AMQPValue)> = key.into_iter().chain(gained).collect();
    let is_unchanged =
        has_all_fields && added.is_empty() && history.is_none() && delivery_count.is_none();
    if let Some(bytes) = bytes
        && is_unchanged
    {
        return Cow::Borrowed(bytes);
    }

    // As in RabbitMQ, a dead letter loses its expiration.
    if history.is_some() {
        properties.0[EXPIRATION] = None;
    }
    let mut table = encode_published(record, &fields, history, exchange, delivery_count);
    let (mut fitting, omitted) = encode_added(&added, TABLE_BYTES_MAX.saturating_sub(table.len()));
    if omitted > 0 {
        // A client may have published the count of an earlier delivery.
        fields.retain(|field| field.name != OMITTED_HEADERS.as_bytes());
        fitting.retain(|(name, _)| *name != OMITTED_HEADERS);
        table = encode_published(record, &fields, history, exchange, delivery_count);
        let count = AMQPValue::LongLongInt(omitted);
        table.extend(properties::encode_field(OMITTED_HEADERS, &count).unwrap_or_default());
    }

    table.extend(fitting.into_iter().flat_map(|(_, field)| field));
    let mut changed = Properties(properties.0);
    changed.0[HEADERS] = Some(table.as_slice()).filter(|table| !table.is_empty());
    Cow::Owned(changed.encode())
}

/// Removes the published headers that a module or binding has since changed or removed, which it
/// does through their [readable](add_readable) form in `record`.
fn retain_current(fields: &mut Vec<Field<'_>>, record: &Record) {
    if fields.is_empty() {
        return;
    }
    let current: HashSet<(&[u8], &[u8])> =
        record.headers.iter().map(|header| (header.name.as_bytes(), &header.value[..])).collect();
    let mut forms = Vec::new();
    fields.retain(|field| {
        forms.clear();
        add_readable(&mut forms, field);
        // A second form is only the data type.
        forms.first().is_none_or(|form| current.contains(&(form.name.as_bytes(), &form.value[..])))
    });
}

/// Encodes the published AMQP headers `fields` of a message as a field table, together with those
/// that RabbitMQ adds: `x-death` and related headers for its dead-letter `history`, and
/// `x-delivery-count` for its `delivery_count`.
fn encode_published(
    record: &Record,
    fields: &[Field<'_>],
    history: Option<&DeathHistory>,
    exchange: &str,
    delivery_count: Option<u32>,
) -> Vec<u8> {
    let mut table = match history {
        Some(history) => {
            let keeps_keys = further_keys(record).next().is_some();
            deaths::with_history(fields, history, exchange, keeps_keys)
        }
        None => fields.iter().flat_map(|field| field.encoded).copied().collect(),
    };
    if let Some(count) = delivery_count {
        let count = AMQPValue::LongLongInt(count.into());
        table.extend(properties::encode_field(DELIVERY_COUNT, &count).unwrap_or_default());
    }
    table
}

/// Encodes as many of `headers` as fit into `space` bytes, and returns each with its name. Also
/// returns how many it has omitted, which includes those whose name is too long or repeated.
fn encode_added<'a>(
    headers: &[(&'a str, AMQPValue)],
    mut space: usize,
) -> (Vec<(&'a str, Vec<u8>)>, i64) {
    let mut names = HashSet::new();
    let mut fitting = Vec::new();
    let mut omitted = 0;
    for (name, value) in headers {
        let is_first = names.insert(*name);
        match properties::encode_field(name, value) {
            Some(field) if is_first && field.len() <= space => {
                space -= field.len();
                fitting.push((*name, field));
            }
            _ => omitted += 1,
        }
    }
    (fitting, omitted)
}

/// Whether AMQP clients see a record header, which they do unless it is metadata of the broker or
/// of a protocol.
fn is_visible(header: &Header) -> bool {
    !header.is_protocol_metadata() && !header.is_reserved() && !header.is_control(TTL_HEADER)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(position: usize, value: &[u8]) -> Vec<u8> {
        let mut properties = Properties::default();
        properties.0[position] = Some(value);
        properties.encode()
    }

    fn encode(fields: &[(&str, AMQPValue)]) -> Vec<u8> {
        fields
            .iter()
            .flat_map(|(name, value)| properties::encode_field(name, value).unwrap())
            .collect()
    }

    fn publish(properties: &[u8], reply_queue: Option<&str>) -> Result<Record> {
        let properties = Bytes::copy_from_slice(properties);
        let message = Message { exchange: "x", routing_key: "k", properties, body: "b".into() };
        message.into_record(&Publisher { user: "me", reply_queue, now: Timestamp(1) })
    }

    #[test]
    fn properties_keep_their_bytes_and_simple_headers_are_readable() {
        // Unsorted, with a repeated name, a name that is not UTF-8, and an alternative type tag.
        let sent = with(HEADERS, b"\x01zU\0\x07\x01aS\0\0\0\x011\x01aV\x01\xfft\x01\x01lA\0\0\0\0");
        let record = publish(&sent, None).unwrap();
        let expected = [
            Header::new("z", "7"),
            Header::new("sqs-type-z", "Number"),
            Header::new("a", "1"),
            Header::null("a"),
            Header::new("amqp-opaque", "l"),
            Header::new("amqp-properties", sent.clone()),
            Header::new("amqp-exchange", "x"),
        ];
        assert_eq!(record.headers, expected);
        let Rendered { exchange, routing_key, properties, body } = render(&record, None);
        assert_eq!((exchange.as_str(), routing_key.as_str(), body), ("x", "k", b"b".as_slice()));
        assert_eq!(properties.into_owned(), sent);
    }

    #[test]
    fn a_header_that_was_changed_or_removed_is_not_delivered_as_it_was_published() {
        let kept = ("kept", AMQPValue::LongLongInt(7));
        let text = |name, value| (name, properties::text(value));
        let sent = encode(&[kept.clone(), text("card", "4242"), text("checked", "yes")]);
        let mut record = publish(&with(HEADERS, &sent), None).unwrap();

        record.headers.retain(|header| header.name != "card");
        let expected = encode(&[kept.clone(), text("checked", "yes")]);
        assert_eq!(render(&record, None).properties.into_owned(), with(HEADERS, &expected));

        record.headers.retain(|header| header.name != "checked");
        record.headers.push(Header::new("checked", "no"));
        let expected = encode(&[kept, text("checked", "no")]);
        assert_eq!(render(&record, None).properties.into_owned(), with(HEADERS, &expected));
    }

    #[test]
    fn application_headers_are_never_control_headers() {
        for name in ["ttl", "deliver-at", "idempotency-key", "dlq-deaths", "amqp-x", "sqs-x"] {
            let sent =
                with(HEADERS, &properties::encode_field(name, &properties::text("1")).unwrap());
            let record = publish(&sent, None).unwrap();
            assert!(record.header(name).is_some() && record.control(name).is_none(), "{name}");
            assert_eq!(render(&record, None).properties.into_owned(), sent);
        }
    }

    #[test]
    fn invalid_properties_are_rejected() {
        for (sent, code) in [
            (with(USER_ID, b"you"), Code::PreconditionFailed),
            (with(EXPIRATION, b"-1"), Code::PreconditionFailed),
            (with(REPLY_TO, DIRECT_REPLY_TO.as_bytes()), Code::PreconditionFailed),
            (with(HEADERS, b"\x02CCS\0\0\0\0"), Code::PreconditionFailed),
            (with(HEADERS, b"\x01a?"), Code::BadFrame),
        ] {
            assert_eq!(publish(&sent, None).unwrap_err().code, code);
        }
        assert!(publish(&with(USER_ID, b"me"), None).is_ok());
    }

    #[test]
    fn an_expiration_is_a_ttl_and_a_direct_reply_names_its_queue() {
        let record = publish(&with(EXPIRATION, b"50"), None).unwrap();
        assert_eq!(record.control(TTL_HEADER), Some(&Bytes::from("50")));
        let record = publish(&with(REPLY_TO, DIRECT_REPLY_TO.as_bytes()), Some("q")).unwrap();
        assert_eq!(render(&record, None).properties.into_owned(), with(REPLY_TO, b"q"));
    }

    #[test]
    fn a_record_of_another_protocol_is_deliverable() {
        let headers = vec![
            Header::new(PROPERTIES, "forged"),
            Header::new("n".repeat(256), "long"),
            Header::new("a", "1"),
        ];
        let record = Record { key: Some(vec![0xff_u8; 300].into()), headers, ..Record::default() };
        let rendered = render(&record, None);
        assert_eq!(rendered.routing_key.as_str().len(), 255);
        let table = encode(&[
            (OMITTED_HEADERS, AMQPValue::LongLongInt(1)),
            (FULL_KEY, properties::text([0xff_u8; 300])),
            ("a", properties::text("1")),
        ]);
        let mut expected = Properties::default();
        expected.0[HEADERS] = Some(table.as_slice());
        expected.0[DELIVERY_MODE] = Some(PERSISTENT);
        assert_eq!(rendered.properties.into_owned(), expected.encode());
    }

    #[test]
    fn a_delivery_reports_an_altered_key_and_omitted_headers() {
        let stale =
            [(FULL_KEY, properties::text("old")), (OMITTED_HEADERS, AMQPValue::LongLongInt(9))];
        let sent = with(HEADERS, &encode(&stale));
        let mut record = publish(&sent, None).unwrap();
        assert_eq!(render(&record, None).properties.into_owned(), sent);

        record.key = Some("k\0".into());
        record.headers.extend([
            Header::new("large", "v".repeat(TABLE_BYTES_MAX)),
            Header::new("a", "1"),
            Header::new("a", "2"),
        ]);
        let table = encode(&[
            (OMITTED_HEADERS, AMQPValue::LongLongInt(2)),
            (FULL_KEY, properties::text("k\0")),
            ("a", properties::text("1")),
        ]);
        assert_eq!(render(&record, None).properties.into_owned(), with(HEADERS, &table));
    }
}
