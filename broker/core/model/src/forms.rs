//! Macros that define how types are represented: enums by name (the same in JSON, flags and
//! messages), and structs in compact serialized forms.

/// Defines an enum in which each variant has a name, written as `Variant = "name"`. Serde and
/// `Display` use these names. With `as "noun"` after the enum's name, the macro also implements
/// `FromStr`, whose error uses that noun.
#[macro_export]
macro_rules! named_enum {
    (
        $(#[$doc:meta])*
        $name:ident $(as $noun:literal)? { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)* }
    ) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(serde::Serialize, serde::Deserialize)]
        pub enum $name {
            $($(#[$variant_doc])* #[serde(rename = $text)] $variant,)*
        }

        impl $name {
            /// All variants of the enum, in the order of their declaration.
            pub const ALL: [Self; [$($text),*].len()] = [$(Self::$variant),*];

            /// Returns the variant's name in JSON, flags and messages.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)*
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.as_str())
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

/// The error for a text that names no variant of an enum.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {noun} {text:?}; use {choices}")]
pub struct UnknownName {
    /// What the enum stands for in the message, such as `order`.
    noun: &'static str,
    text: String,
    /// The valid names as a phrase, such as `drop or dead-letter`.
    choices: String,
}

impl UnknownName {
    /// Replaces the list of valid names in the message with `advice`, which follows the word "use".
    pub(crate) fn with_advice(self, advice: &str) -> Self {
        Self { choices: advice.to_owned(), ..self }
    }
}

/// Returns the one of `variants` whose `name` is `text`.
///
/// # Errors
/// [`UnknownName`] if there is none. Its message calls the value a `noun`, and lists the valid
/// names.
pub fn find_by_name<T: Copy>(
    noun: &'static str,
    variants: &[T],
    name: fn(T) -> &'static str,
    text: &str,
) -> Result<T, UnknownName> {
    if let Some(variant) = variants.iter().find(|variant| name(**variant) == text) {
        return Ok(*variant);
    }

    let mut names: Vec<_> = variants.iter().copied().map(name).collect();
    let last = names.pop().unwrap_or_default();
    let choices = format!("{} or {last}", names.join(", "));
    Err(UnknownName { noun, text: text.to_owned(), choices })
}

/// Implements `Serialize` and `Deserialize` for structs as arrays of the listed fields. Use it
/// where field names would take most of the space.
#[macro_export]
macro_rules! serialize_as_array {
    ($($name:ident [$($field:ident),*])*) => {$(
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serde::Serialize::serialize(&($(&self.$field,)*), serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
                let ($($field,)*) = serde::Deserialize::deserialize(source)?;
                Ok(Self { $($field,)* })
            }
        }
    )*};
}

/// Serializes a struct as a map from field numbers to values, as Protocol Buffers does. Use it for a struct that is stored
/// with every commit and has many fields that are rarely set. Unlike an [array](serialize_as_array), it can gain fields.
///
/// An `optional` field is left out if it has its default value. `as Layout` stores a field as another type, which converts from
/// and into the field's. A reader skips unknown numbers. **Never reuse a number.**
#[macro_export]
macro_rules! serialize_as_numbered_fields {
    ($name:ident {
        required { $($required_number:literal: $required:ident),* $(,)? }
        optional { $($number:literal: $optional:ident $(as $layout:ident)?),* $(,)? }
    }) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                use serde::ser::SerializeMap as _;

                let required: &[u8] = &[$($required_number),*];
                let set = 0 $(+ usize::from(!$crate::is_default(&self.$optional)))*;
                let mut map = serializer.serialize_map(Some(required.len() + set))?;
                $(map.serialize_entry::<u8, _>(&$required_number, &self.$required)?;)*
                $(if !$crate::is_default(&self.$optional) {
                    map.serialize_entry::<u8, _>(&$number, &$($layout::from)?(self.$optional))?;
                })*
                map.end()
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
                use serde::de::{Error as _, IgnoredAny, MapAccess, Visitor};

                struct Fields;

                impl<'de> Visitor<'de> for Fields {
                    type Value = $name;

                    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                        formatter.write_str(concat!("the fields of ", stringify!($name)))
                    }

                    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<$name, M::Error> {
                        $(let mut $required = None;)*
                        $(let mut $optional = Default::default();)*
                        while let Some(number) = map.next_key::<u8>()? {
                            match number {
                                $($required_number => $required = Some(map.next_value()?),)*
                                $($number => $optional = map.next_value()$(.map($layout::into))??,)*
                                _ => {
                                    map.next_value::<IgnoredAny>()?;
                                }
                            }
                        }
                        Ok($name {
                            $($required: $required.ok_or_else(|| M::Error::missing_field(stringify!($required)))?,)*
                            $($optional,)*
                        })
                    }
                }

                source.deserialize_map(Fields)
            }
        }
    };
}

/// Returns whether a value is its type's default. It is meant for serde's `skip_serializing_if`.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests {
    use crate::{OnExpired, Right};

    #[test]
    fn an_unknown_name_is_reported_with_the_choices() {
        assert_eq!("dead-letter".parse(), Ok(OnExpired::DeadLetter));
        let error = "x".parse::<OnExpired>().unwrap_err();
        assert_eq!(error.to_string(), r#"invalid on-expired "x"; use drop or dead-letter"#);
        let error = "x".parse::<Right>().unwrap_err();
        assert_eq!(
            error.to_string(),
            r#"invalid right "x"; use produce, consume, read-state, monitor, deploy or admin"#
        );
    }
}
