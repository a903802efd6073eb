//! Lets a client read the responses of a newer broker.
//!
//! A broker must reject a field or a name that it does not know, in a request, a project file or its
//! log: ignoring it would silently drop a setting. A client must accept both in a response, or each
//! addition would break it. Many types occur in both directions, and serde passes no context to them.
//! So the context is a flag of the thread, which [`tolerating`] sets while a response is decoded.

use std::cell::Cell;
use std::fmt;

use serde::de::value::StrDeserializer;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};

thread_local! {
    static IS_TOLERANT: Cell<bool> = const { Cell::new(false) };
}

/// Runs `decode` so that it accepts unknown fields in the types of [`strict_fields!`](crate::strict_fields),
/// and unknown names in the enums of [`open_enum!`](crate::open_enum).
pub fn tolerating<T>(decode: impl FnOnce() -> T) -> T {
    /// Restores the flag, also after a panic.
    struct Restore(bool);

    impl Drop for Restore {
        fn drop(&mut self) {
            IS_TOLERANT.set(self.0);
        }
    }

    let _restore = Restore(IS_TOLERANT.replace(true));
    decode()
}

/// Returns whether this thread is within [`tolerating`].
#[must_use]
pub fn is_tolerant() -> bool {
    IS_TOLERANT.get()
}

/// Implements `Serialize` and `Deserialize` for structs that reject unknown fields, except in a
/// response. Each must derive both with `#[serde(remote = "Self", deny_unknown_fields)]`, which turns
/// the derived code into inherent functions.
#[macro_export]
macro_rules! strict_fields {
    ($($name:ident),*) => {$(
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                Self::serialize(self, serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
                if $crate::newer::is_tolerant() {
                    Self::deserialize($crate::newer::KnownFields(source))
                } else {
                    Self::deserialize(source)
                }
            }
        }
    )*};
}

/// Defines an enum like [`named_enum!`](crate::named_enum), to which later releases may add
/// variants. It has one more variant, `Unlisted`, which stands for those in a response. That variant
/// is not in `ALL`, and cannot be parsed.
#[macro_export]
macro_rules! open_enum {
    (
        $(#[$doc:meta])*
        $name:ident $(as $noun:literal)? { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)* }
    ) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)*
            /// A case that a newer broker has reported, and that this release does not know.
            Unlisted,
        }

        impl $name {
            /// All variants that this release knows, in the order of their declaration.
            pub const ALL: [Self; [$($text),*].len()] = [$(Self::$variant),*];

            /// Returns the variant's name in JSON, flags and messages.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)*
                    Self::Unlisted => "unlisted",
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
                match <String as serde::Deserialize>::deserialize(source)?.as_str() {
                    $($text => Ok(Self::$variant),)*
                    _ if $crate::newer::is_tolerant() => Ok(Self::Unlisted),
                    other => Err(serde::de::Error::unknown_variant(other, &[$($text),*])),
                }
            }
        }

        $(impl std::str::FromStr for $name {
            type Err = $crate::UnknownName;

            fn from_str(text: &str) -> Result<Self, $crate::UnknownName> {
                $crate::find_by_name($noun, &Self::ALL, Self::as_str, text)
            }
        })?
    };
}

/// A deserializer for one struct, which hides the keys that the struct does not have. Only
/// [`strict_fields!`](crate::strict_fields) uses it.
#[doc(hidden)]
pub struct KnownFields<D>(pub D);

impl<'de, D: Deserializer<'de>> Deserializer<'de> for KnownFields<D> {
    type Error = D::Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.0.deserialize_struct(name, fields, Filtered { inner: visitor, fields })
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

/// A visitor of a map, or the access to that map, which passes on only the keys in `fields`.
struct Filtered<T> {
    inner: T,
    fields: &'static [&'static str],
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Filtered<V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(formatter)
    }

    fn visit_map<M: MapAccess<'de>>(self, map: M) -> Result<V::Value, M::Error> {
        self.inner.visit_map(Filtered { inner: map, fields: self.fields })
    }
}

impl<'de, M: MapAccess<'de>> MapAccess<'de> for Filtered<M> {
    type Error = M::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, M::Error> {
        while let Some(key) = self.inner.next_key::<String>()? {
            if self.fields.contains(&key.as_str()) {
                return seed.deserialize(StrDeserializer::new(&key)).map(Some);
            }
            self.inner.next_value::<IgnoredAny>()?;
        }
        Ok(None)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, M::Error> {
        self.inner.next_value_seed(seed)
    }
}

#[cfg(test)]
#[expect(unreachable_pub, reason = "the macro defines a public enum")]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;

    open_enum! {
        Color {
            Red = "red",
        }
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(remote = "Self", deny_unknown_fields)]
    struct Paint {
        color: Color,
    }

    strict_fields!(Paint);

    #[test]
    fn only_a_response_may_have_unknown_fields_and_names() {
        let decode = |json: &str| serde_json::from_str::<Paint>(json).map(|paint| paint.color);
        let new_field = r#"{"gloss": {"a": [1]}, "color": "red", "price": 2}"#;
        let new_name = r#"{"color": "blue"}"#;

        assert_eq!(tolerating(|| decode(new_field)).unwrap(), Color::ALL[0]);
        assert_eq!(tolerating(|| decode(new_name)).unwrap(), Color::Unlisted);
        for rejected in [new_field, new_name, r#"{"color": "unlisted"}"#] {
            assert!(decode(rejected).is_err(), "{rejected}");
        }
    }
}
