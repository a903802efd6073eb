//! Record headers, and which of them control the broker.
//!
//! A *control header* is one that the broker interprets; [`Header::CONTROLS`] lists those that
//! applications may set. Names that start with `dlq-` or `logmill-` are *reserved* for the broker,
//! and the gateways keep *protocol metadata* under `sqs-` and `amqp-`.
//!
//! Applications written for other protocols do not know these names. Their headers with such names
//! are stored with a prefix on the name, which readers turn into a [`HeaderRole`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::limits::RESERVED_HEADER_PREFIXES;
use crate::{DeliverAt, Error, Idempotency, TTL_HEADER, expiry};

/// A named value of a record. Names are case-sensitive, can repeat, and keep their order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The name of the header, at most 65,535 bytes.
    pub name: String,
    /// The value of the header, which may be any bytes.
    pub value: Bytes,
    /// Whether the broker may interpret the header.
    pub role: HeaderRole,
}

/// A borrowed [`Header`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeaderRef<'a> {
    /// The name of the header, without the prefix that stores its role.
    pub name: &'a str,
    /// The value of the header, which may be any bytes.
    pub value: &'a [u8],
    /// Whether the broker may interpret the header.
    pub role: HeaderRole,
}

/// Whether the broker may interpret a header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeaderRole {
    /// The header has the meaning that Logmill gives its name, if any.
    Native,
    /// The header is application data, whatever its name. It is stored as `logmill-data:NAME`.
    Data,
    /// The header is application data whose value is null in Kafka and empty in other protocols. It
    /// is stored as `logmill-null:NAME`.
    Null,
}

impl HeaderRole {
    /// Returns the prefix that the name of a header with this role has in storage and on the wire.
    pub(crate) fn prefix(self) -> &'static str {
        match self {
            Self::Native => "",
            Self::Data => "logmill-data:",
            Self::Null => "logmill-null:",
        }
    }

    /// Returns whether a header with this role and name is the broker's metadata, which SQS and SNS
    /// do not show as a message attribute.
    pub fn is_metadata(self, name: &str) -> bool {
        self == Self::Native
            && (is_protocol_name(name) || is_reserved(name) || name == Idempotency::HEADER)
    }

    /// Splits the stored name of a header into its role and its plain name.
    pub(crate) fn split(stored: &str) -> (Self, &str) {
        let strip = |role: Self| Some((role, stored.strip_prefix(role.prefix())?));
        strip(Self::Data).or_else(|| strip(Self::Null)).unwrap_or((Self::Native, stored))
    }
}

impl Header {
    /// The names of the headers with which applications control the broker.
    pub const CONTROLS: [&str; 3] = [TTL_HEADER, DeliverAt::HEADER, Idempotency::HEADER];
    /// The name of the reserved header on a record that the binding of an SNS
    /// [subscription](crate::FanOutSubscription) has copied. Its value is the binding's source
    /// topic, a space and the [subscriber](crate::FanOutSubscriber).
    pub const SUBSCRIBER: &str = "logmill-mark";
    /// The prefix of the headers in which the SQS API keeps the metadata of messages.
    pub const SQS_PREFIX: &str = "sqs-";
    /// The prefix of the header that holds the data type of a message attribute, unless that is
    /// `String`. The attribute's name follows it.
    pub const ATTRIBUTE_TYPE_PREFIX: &str = "sqs-type-";
    /// The prefix of the headers in which the AMQP gateway keeps the metadata of messages. Only the
    /// names listed here are metadata; other headers with this prefix are an application's data.
    pub const AMQP_PREFIX: &str = "amqp-";
    /// The header with the properties of an AMQP message, as in section 4.2.6.1 of the AMQP 0-9-1 specification.
    pub const AMQP_PROPERTIES: &str = "amqp-properties";
    /// The header with the exchange that an AMQP message was published to, unless that is the default one.
    pub const AMQP_EXCHANGE: &str = "amqp-exchange";
    /// The header that is repeated with the name of each header of an AMQP message that has no text
    /// form, such as an array.
    pub const AMQP_OPAQUE: &str = "amqp-opaque";
    /// The header that is repeated with each additional routing key of an AMQP message, from its
    /// `CC` and `BCC`. Bindings match these keys like the record's key.
    pub const AMQP_ROUTING_KEY: &str = "amqp-routing-key";
    /// The header with the priority of an AMQP message, unless that is 0.
    pub const AMQP_PRIORITY: &str = "amqp-priority";
    /// The header with the [priority](crate::Record::priority) of a record that is not an AMQP
    /// message. Only queues with priorities interpret it.
    pub const PRIORITY: &str = "priority";
    /// The header of a delayed SQS message that names the topic that the message was sent to.
    pub const DELAYED_FOR: &str = "sqs-delayed-for";

    /// Creates a header, which is a control header if its name is one of
    /// [`CONTROLS`](Self::CONTROLS).
    pub fn new(name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        Self { name: name.into(), value: value.into(), role: HeaderRole::Native }
    }

    /// Creates a header that the broker never interprets, whatever its name.
    pub fn data(name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        let header = Self::new(name, value);
        let name = header.name.as_str();
        let is_special =
            Self::CONTROLS.contains(&name) || is_reserved(name) || has_protocol_prefix(name);
        if is_special { Self { role: HeaderRole::Data, ..header } } else { header }
    }

    /// Returns a view of the header that borrows its name and value.
    #[inline]
    pub fn borrowed(&self) -> HeaderRef<'_> {
        HeaderRef { name: &self.name, value: &self.value, role: self.role }
    }

    /// Creates a data header whose value is null in Kafka.
    pub fn null(name: impl Into<String>) -> Self {
        Self { name: name.into(), value: Bytes::new(), role: HeaderRole::Null }
    }

    /// Normalizes a header name that a user has entered: HTTP's `Idempotency-Key`, in any case,
    /// becomes the name of the control header.
    pub fn typed_name(name: &str) -> &str {
        if name.eq_ignore_ascii_case(Idempotency::HEADER) { Idempotency::HEADER } else { name }
    }

    /// Returns a warning if a header name that a user has entered differs from a control header
    /// only in its letter case.
    pub fn case_warning(name: &str) -> Option<String> {
        let name = Self::typed_name(name);
        let control =
            Self::CONTROLS.into_iter().find(|control| control.eq_ignore_ascii_case(name))?;
        (control != name).then(|| {
            format!("the header {name} is treated as plain data; the control header is spelled {control}")
        })
    }

    /// Returns whether the header has this name, and the broker may interpret it.
    pub fn is_control(&self, name: &str) -> bool {
        self.borrowed().is_control(name)
    }

    /// Returns whether only the broker may set this header.
    pub fn is_reserved(&self) -> bool {
        self.borrowed().is_reserved()
    }

    /// Returns whether the header holds the metadata of an SQS or AMQP message, rather than an
    /// application's data.
    pub fn is_protocol_metadata(&self) -> bool {
        self.role == HeaderRole::Native && is_protocol_name(&self.name)
    }

    /// Returns whether the header holds the metadata of an AMQP message.
    pub fn is_amqp_metadata(&self) -> bool {
        self.role == HeaderRole::Native && is_amqp_name(&self.name)
    }

    /// Checks that a client may produce a record with this header.
    ///
    /// # Errors
    /// [`Error::ReservedHeader`] or [`Error::ControlHeader`], with 0 as the index of the record.
    pub fn check_produced(&self) -> Result<(), Error> {
        check_produced(0, self.role, &self.name, &self.value)
    }

    /// Creates a header from its stored name, whose prefix determines its role.
    pub fn from_stored(name: &str, value: Bytes) -> Self {
        let (role, name) = HeaderRole::split(name);
        Self { name: name.to_owned(), value, role }
    }

    /// Returns the name under which the header is stored and sent, with the prefix of its role.
    pub fn stored_name(&self) -> String {
        [self.role.prefix(), &self.name].concat()
    }
}

impl<'a> HeaderRef<'a> {
    /// Creates a borrowed header, which is a control header if its name is one of
    /// [`Header::CONTROLS`].
    pub fn new(name: &'a str, value: &'a [u8]) -> Self {
        Self { name, value, role: HeaderRole::Native }
    }

    /// Copies the name and the value into an owned [`Header`].
    pub fn to_header(&self) -> Header {
        Header { role: self.role, ..Header::new(self.name, Bytes::copy_from_slice(self.value)) }
    }

    /// Returns whether the header has this name, and the broker may interpret it.
    #[inline]
    pub fn is_control(&self, name: &str) -> bool {
        self.role == HeaderRole::Native && self.name == name
    }

    /// Returns whether only the broker may set this header.
    pub fn is_reserved(&self) -> bool {
        self.role == HeaderRole::Native && is_reserved(self.name)
    }

    /// Returns the length of the header's stored name, including the prefix of its role. The limit
    /// is 65,535 bytes.
    pub fn stored_name_bytes(&self) -> usize {
        self.role.prefix().len() + self.name.len()
    }
}

fn has_protocol_prefix(name: &str) -> bool {
    name.starts_with(Header::SQS_PREFIX) || name.starts_with(Header::AMQP_PREFIX)
}

/// Returns whether `name` is the name of a header with the metadata of an SQS or AMQP message.
fn is_protocol_name(name: &str) -> bool {
    name.starts_with(Header::SQS_PREFIX) || is_amqp_name(name)
}

/// Returns whether `name` is the name of a header with the metadata of an AMQP message. The prefix
/// `amqp-` does not suffice, since an application's own headers may have it too.
fn is_amqp_name(name: &str) -> bool {
    matches!(
        name,
        Header::AMQP_PROPERTIES
            | Header::AMQP_EXCHANGE
            | Header::AMQP_OPAQUE
            | Header::AMQP_PRIORITY
            | Header::AMQP_ROUTING_KEY
    )
}

fn is_reserved(name: &str) -> bool {
    RESERVED_HEADER_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Checks a header of the produced record at `index`. It rejects a reserved header, and a control
/// header that is invalid or would have no effect.
pub(crate) fn check_produced(
    index: u32,
    role: HeaderRole,
    name: &str,
    value: &[u8],
) -> Result<(), Error> {
    if role != HeaderRole::Native {
        return Ok(());
    }
    if is_reserved(name) {
        return Err(Error::ReservedHeader { index, name: name.to_owned() });
    }
    let problem = match name {
        TTL_HEADER if expiry::parse(value).is_none() => {
            "ttl must be milliseconds or a duration such as 30s"
        }
        DeliverAt::HEADER => {
            "deliver-at has no effect here; schedule each record on its own, as `logmill produce --delay` does"
        }
        _ => return Ok(()),
    };
    Err(Error::ControlHeader { index, problem })
}
