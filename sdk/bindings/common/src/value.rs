//! [`Value`], the result of an operation in a form that each binding converts to its language.

use logmill_client::{Ack, Bytes, ConsumedRecord, Offset, Record, Timestamp};

use crate::Handle;

/// A dynamically typed value, which both Python and JavaScript have a type for.
pub enum Value {
    /// No value: `None` in Python, and `undefined` in JavaScript.
    Nothing,
    /// A boolean.
    Bool(bool),
    /// An unsigned integer.
    Number(u64),
    /// A string.
    Text(String),
    /// Binary data.
    Bytes(Bytes),
    /// A sequence: a tuple in Python, and an array in JavaScript.
    List(Vec<Self>),
    /// Named fields. The names are in snake case, which the Node.js binding converts to camel case.
    Map(Vec<(&'static str, Self)>),
    /// A reference to a Rust object, such as a producer.
    Handle(Handle),
}

/// Creates a [`Value::Map`] from `name: value` pairs, converting each value with `From`.
macro_rules! map {
    ($($name:ident: $value:expr),* $(,)?) => {
        $crate::Value::Map(vec![$((stringify!($name), $crate::Value::from($value))),*])
    };
}
pub(crate) use map;

/// Implements `From<TYPE> for Value` for each line `NAME: TYPE => EXPRESSION;`.
macro_rules! conversions {
    ($($value:ident: $type:ty => $converted:expr;)*) => {$(
        impl From<$type> for Value {
            fn from($value: $type) -> Self {
                $converted
            }
        }
    )*};
}

conversions! {
    _unit: () => Self::Nothing;
    value: bool => Self::Bool(value);
    number: u32 => Self::Number(number.into());
    number: u64 => Self::Number(number);
    offset: Offset => Self::Number(offset.0);
    time: Timestamp => Self::Number(time.0);
    text: String => Self::Text(text);
    text: &str => Self::Text(text.to_owned());
    bytes: Bytes => Self::Bytes(bytes);
    handle: Handle => Self::Handle(handle);
}

impl<T: Into<Self>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Nothing, Into::into)
    }
}

impl Value {
    pub(crate) fn list<T: Into<Self>>(items: impl IntoIterator<Item = T>) -> Self {
        Self::List(items.into_iter().map(Into::into).collect())
    }

    /// Converts a record to a list, which is cheaper than a map. The items are its topic,
    /// partition, offset, key, value, headers, create time and append time.
    pub(crate) fn record(topic: &str, consumed: ConsumedRecord) -> Self {
        let ConsumedRecord { partition, offset, append_ts, record } = consumed;
        let Record { key, value, headers, create_ts } = record;
        let headers = headers.into_iter();
        let headers =
            headers.map(|header| Self::List(vec![header.name.into(), header.value.into()]));
        Self::List(vec![
            topic.into(),
            partition.into(),
            offset.into(),
            key.into(),
            value.into(),
            Self::list(headers),
            create_ts.into(),
            append_ts.into(),
        ])
    }

    /// Converts an acknowledgment to a list. The items are the record's topic, partition and
    /// offset, whether it was a duplicate, and its append time.
    pub(crate) fn ack(topic: &str, ack: Ack) -> Self {
        let Ack { partition, offset, duplicate, append_ts, .. } = ack;
        Self::List(vec![
            topic.into(),
            partition.into(),
            offset.into(),
            duplicate.into(),
            append_ts.into(),
        ])
    }
}
