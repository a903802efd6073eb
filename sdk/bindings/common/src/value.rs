//! The results of operations.

use logmill_client::{Ack, Bytes, ConsumedRecord, Offset, Record, Timestamp};

use crate::Handle;

/// A value that each language has a type for.
pub enum Value {
    /// `None` or `undefined`.
    Nothing,
    /// A boolean.
    Bool(bool),
    /// An integer.
    Number(u64),
    /// A string.
    Text(String),
    /// Binary data.
    Bytes(Bytes),
    /// A sequence.
    List(Vec<Self>),
    /// Fields, with names in snake case.
    Map(Vec<(&'static str, Self)>),
    /// An object.
    Handle(Handle),
}

/// Creates a [`Value::Map`].
macro_rules! map {
    ($($name:ident: $value:expr),* $(,)?) => {
        $crate::Value::Map(vec![$((stringify!($name), $crate::Value::from($value))),*])
    };
}
pub(crate) use map;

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

    /// A record as a list, which is cheaper to convert than a map: its topic, partition, offset, key, value, headers,
    /// create time and append time.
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

    /// An ack as a list: its topic, partition and offset, whether it is of a duplicate, and its append time.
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
