//! Record headers, and which of them control the broker.
//!
//! [`Header::CONTROLS`] lists the controls, and the prefixes `dlq-`, `logmill-`, `sqs-` and `amqp-` belong to
//! the broker. Applications written for other protocols do not know that. Their headers with
//! such names are stored with a prefix on the name, which readers turn into a [`HeaderRole`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::limits::RESERVED_HEADER_PREFIXES;
use crate::{DeliverAt, Error, Idempotency, TTL_HEADER, expiry};

/// A named value of a record. Names are case-sensitive, can repeat, and keep their order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// UTF-8, at most 65,535 bytes.
    pub name: String,
    /// Any bytes.
    pub value: Bytes,
    /// Whether the broker may interpret it.
    pub role: HeaderRole,
}

/// A borrowed [`Header`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeaderRef<'a> {
    /// See [`Header::name`].
    pub name: &'a str,
    /// See [`Header::value`].
    pub value: &'a [u8],
    /// See [`Header::role`].
    pub role: HeaderRole,
}

/// Whether the broker may interpret a header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeaderRole {
    /// It has the meaning that Logmill gives its name, if any.
    Native,
    /// Application data, whatever its name. Stored as `logmill-data:NAME`.
    Data,
    /// Application data whose value is null in Kafka and empty elsewhere. Stored as `logmill-null:NAME`.
    Null,
}

impl HeaderRole {
    /// The prefix of the name in storage and on the wire.
    pub(crate) fn prefix(self) -> &'static str {
        match self {
            Self::Native => "",
            Self::Data => "logmill-data:",
            Self::Null => "logmill-null:",
        }
    }

    /// Whether a header with this role and name is the broker's metadata, and so no message attribute.
    pub fn is_metadata(self, name: &str) -> bool {
        self == Self::Native
            && (is_protocol_name(name) || is_reserved(name) || name == Idempotency::HEADER)
    }

    /// Splits a stored name into role and name.
    pub(crate) fn split(stored: &str) -> (Self, &str) {
        let strip = |role: Self| Some((role, stored.strip_prefix(role.prefix())?));
        strip(Self::Data).or_else(|| strip(Self::Null)).unwrap_or((Self::Native, stored))
    }
}

impl Header {
    /// The names of the headers with which applications control the broker.
    pub const CONTROLS: [&str; 3] = [TTL_HEADER, DeliverAt::HEADER, Idempotency::HEADER];
    /// The reserved header of a copy whose binding is a [subscription](crate::FanOutSubscription): the
    /// binding's source topic, a space and the [subscriber](crate::FanOutSubscriber).
    pub const SUBSCRIBER: &str = "logmill-mark";
    /// The prefix of the headers in which the SQS API keeps the metadata of messages.
    pub const SQS_PREFIX: &str = "sqs-";
    /// Followed by the name of a message attribute, the header with its data type, unless that is `String`.
    pub const ATTRIBUTE_TYPE_PREFIX: &str = "sqs-type-";
    /// The prefix of the headers in which the AMQP listener keeps the metadata of messages. Other native
    /// headers with it are an application's data.
    pub const AMQP_PREFIX: &str = "amqp-";
    /// The header with the properties of an AMQP message, as in section 4.2.6.1 of the AMQP 0-9-1 specification.
    pub const AMQP_PROPERTIES: &str = "amqp-properties";
    /// The header with the exchange that an AMQP message was published to, unless that is the default one.
    pub const AMQP_EXCHANGE: &str = "amqp-exchange";
    /// Repeated with the name of each header of an AMQP message that has no text, such as an array.
    pub const AMQP_OPAQUE: &str = "amqp-opaque";
    /// Repeated with each further routing key of an AMQP message, from its `CC` and `BCC`. Bindings match them like
    /// the record's key.
    pub const AMQP_ROUTING_KEY: &str = "amqp-routing-key";
    /// The header with the priority of an AMQP message, unless that is 0.
    pub const AMQP_PRIORITY: &str = "amqp-priority";
    /// The header with the [priority](crate::Record::priority) of any other record. It is data to all other readers.
    pub const PRIORITY: &str = "priority";
    /// The header of a delayed SQS message that names the topic it was sent to.
    pub const DELAYED_FOR: &str = "sqs-delayed-for";

    /// Creates a header, which is a control if its name is one of [`CONTROLS`](Self::CONTROLS).
    pub fn new(name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        Self { name: name.into(), value: value.into(), role: HeaderRole::Native }
    }

    /// Creates a header that the broker never interprets, whatever its name.
    pub fn data(name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        let header = Self::new(name, value);
        let name = header.name.as_str();
        match Self::CONTROLS.contains(&name) || is_reserved(name) || has_protocol_prefix(name) {
            true => Self { role: HeaderRole::Data, ..header },
            false => header,
        }
    }

    /// Borrows the name and the value.
    #[inline]
    pub fn borrowed(&self) -> HeaderRef<'_> {
        HeaderRef { name: &self.name, value: &self.value, role: self.role }
    }

    /// Creates a data header whose value is null in Kafka.
    pub fn null(name: impl Into<String>) -> Self {
        Self { name: name.into(), value: Bytes::new(), role: HeaderRole::Null }
    }

    /// Normalizes a user-entered header name: HTTP's `Idempotency-Key` becomes the control's name.
    pub fn typed_name(name: &str) -> &str {
        if name.eq_ignore_ascii_case(Idempotency::HEADER) { Idempotency::HEADER } else { name }
    }

    /// Returns a warning if a user-entered name stays data only because of its letter case.
    pub fn case_warning(name: &str) -> Option<String> {
        let name = Self::typed_name(name);
        let control =
            Self::CONTROLS.into_iter().find(|control| control.eq_ignore_ascii_case(name))?;
        (control != name).then(|| {
            format!("the header {name} is treated as plain data; the control header is spelled {control}")
        })
    }

    /// Whether it has this name, and the broker may interpret it.
    pub fn is_control(&self, name: &str) -> bool {
        self.borrowed().is_control(name)
    }

    /// Whether only the broker may set it.
    pub fn is_reserved(&self) -> bool {
        self.borrowed().is_reserved()
    }

    /// Whether it holds the metadata of an SQS or AMQP message, rather than an application's data.
    pub fn is_protocol_metadata(&self) -> bool {
        self.role == HeaderRole::Native && is_protocol_name(&self.name)
    }

    /// Whether it holds the metadata of an AMQP message.
    pub fn is_amqp_metadata(&self) -> bool {
        self.role == HeaderRole::Native && is_amqp_name(&self.name)
    }

    /// Checks that a client may produce it.
    ///
    /// # Errors
    /// [`Error::ReservedHeader`] or [`Error::ControlHeader`], for record 0.
    pub fn check_produced(&self) -> Result<(), Error> {
        check_produced(0, self.role, &self.name, &self.value)
    }

    pub fn from_stored(name: &str, value: Bytes) -> Self {
        let (role, name) = HeaderRole::split(name);
        Self { name: name.to_owned(), value, role }
    }

    pub fn stored_name(&self) -> String {
        [self.role.prefix(), &self.name].concat()
    }
}

impl<'a> HeaderRef<'a> {
    /// See [`Header::new`].
    pub fn new(name: &'a str, value: &'a [u8]) -> Self {
        Self { name, value, role: HeaderRole::Native }
    }

    /// Copies the name and the value.
    pub fn to_header(&self) -> Header {
        Header { role: self.role, ..Header::new(self.name, Bytes::copy_from_slice(self.value)) }
    }

    /// See [`Header::is_control`].
    #[inline]
    pub fn is_control(&self, name: &str) -> bool {
        self.role == HeaderRole::Native && self.name == name
    }

    /// See [`Header::is_reserved`].
    pub fn is_reserved(&self) -> bool {
        self.role == HeaderRole::Native && is_reserved(self.name)
    }

    /// Whether it is the `ttl` control with a value that is not a duration.
    pub fn is_invalid_ttl(&self) -> bool {
        self.is_control(TTL_HEADER) && expiry::parse(self.value).is_none()
    }

    /// The length of its name in storage, which may be at most 65,535.
    pub fn stored_name_bytes(&self) -> usize {
        self.role.prefix().len() + self.name.len()
    }
}

fn has_protocol_prefix(name: &str) -> bool {
    name.starts_with(Header::SQS_PREFIX) || name.starts_with(Header::AMQP_PREFIX)
}

fn is_protocol_name(name: &str) -> bool {
    name.starts_with(Header::SQS_PREFIX) || is_amqp_name(name)
}

/// Not the whole prefix: an application's own headers may have it too.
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

/// Rejects a header of the record at `index` that is reserved, or a control that would have no effect.
pub(crate) fn check_produced(
    index: u32,
    role: HeaderRole,
    name: &str,
    value: &[u8],
) -> Result<(), Error> {
    let problem = match name {
        _ if role != HeaderRole::Native => return Ok(()),
        _ if is_reserved(name) => {
            return Err(Error::ReservedHeader { index, name: name.to_owned() });
        }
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
