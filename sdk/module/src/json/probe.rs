//! Finds the JSON types and the fields of a Rust type, for the layout of a state.
//!
//! Serde has no reflection, but a type tells its deserializer what it expects. A *probe* is a
//! deserializer that leads a type along a route to one of its parts, notes what that part expects,
//! and then fails. It never has to invent a value, which the type might reject.

use std::cell::Cell;
use std::collections::VecDeque;
use std::iter::once;

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor};

use crate::stream::layout::Layout;

/// The most parts of a type that are described. A recursive type has no end of them.
const PARTS_MAX: usize = 256;
/// The most options and newtypes that a probe passes on its route, for the same reason.
const WRAPPERS_MAX: u8 = 32;

/// A step from a value to one of its parts.
#[derive(Clone, Copy)]
enum Step {
    Field(&'static str),
    Item,
    /// The value of a map whose keys are text.
    ByText,
    /// The value of a map whose keys are integers.
    ByInteger,
}

/// What a type expects at the end of a route.
#[derive(Clone, Copy)]
enum Expected {
    /// A JSON type whose parts, if any, are not described.
    Leaf(&'static str),
    Struct(&'static [&'static str]),
    Array,
    Map,
}

/// Adds the parts of `T` to a layout, the outer ones first. Parts that accept several types, such as
/// enums, are left out.
pub(super) fn describe<T: DeserializeOwned>(layout: &mut Layout, path: &str) {
    explore(layout, path, |probe| drop(T::deserialize(probe)));
}

fn explore(layout: &mut Layout, path: &str, deserialize: fn(Probe<'_>)) {
    let mut parts = VecDeque::from([(path.to_owned(), Vec::new())]);
    for _ in 0..PARTS_MAX {
        let Some((path, route)) = parts.pop_front() else { return };
        let found = Cell::new(None);
        deserialize(Probe { route: &route, wrappers: 0, found: &found });

        let mut visit = |suffix: &str, step| {
            parts.push_back((format!("{path}{suffix}"), [&route[..], &[step]].concat()));
        };
        match found.get() {
            None => {}
            Some(Expected::Leaf(word)) => layout.add_type(&path, word),
            Some(Expected::Struct(fields)) => {
                layout.add_type(&path, "object");
                if !fields.is_empty() {
                    layout.add(format_args!("fields of {path}"), fields.join(", "));
                }
                for field in fields {
                    visit(&format!(".{field}"), Step::Field(field));
                }
            }
            Some(Expected::Array) => {
                layout.add_type(&path, "array");
                visit("[]", Step::Item);
            }
            Some(Expected::Map) => {
                layout.add_type(&path, "object");
                visit("[]", Step::ByText);
                visit("[]", Step::ByInteger);
            }
        }
    }
}

#[derive(Clone, Copy)]
struct Probe<'a> {
    route: &'a [Step],
    /// The number of options and newtypes that the probe has passed.
    wrappers: u8,
    found: &'a Cell<Option<Expected>>,
}

impl Probe<'_> {
    /// Takes the next step of the route, or notes what is `expected` if the route ends here.
    fn advance<'de, V: Visitor<'de>>(
        self,
        expected: Expected,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Some((step, route)) = self.route.split_first() else {
            self.found.set(Some(expected));
            return Err(Error::custom(""));
        };
        let part = Self { route, ..self };
        match *step {
            Step::Field(name) => visitor.visit_map(MapDeserializer::new(once((name, part)))),
            Step::ByText => visitor.visit_map(MapDeserializer::new(once(("0", part)))),
            Step::ByInteger => visitor.visit_map(MapDeserializer::new(once((0_u64, part)))),
            Step::Item => visitor.visit_seq(SeqDeserializer::new(once(part))),
        }
    }

    /// Returns the probe for the content of an option or a newtype.
    fn inner(self) -> Result<Self, Error> {
        if self.wrappers == WRAPPERS_MAX {
            return Err(Error::custom(""));
        }
        Ok(Self { wrappers: self.wrappers + 1, ..self })
    }
}

impl IntoDeserializer<'_, Error> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Defines deserializer methods that ignore their arguments, and advance with `$expected`.
macro_rules! expecting {
    ($expected:expr => $($method:ident($($argument:ty),*))+) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $argument,)* visitor: V) -> Result<V::Value, Error> {
            self.advance($expected, visitor)
        }
    )+};
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    expecting! { Expected::Leaf("boolean") => deserialize_bool() }
    expecting! { Expected::Leaf("number") =>
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_f32() deserialize_f64()
    }
    expecting! { Expected::Leaf("string") => deserialize_char() deserialize_str() deserialize_string() }
    expecting! { Expected::Leaf("array") =>
        deserialize_tuple(usize) deserialize_tuple_struct(&'static str, usize)
    }
    expecting! { Expected::Array => deserialize_seq() }
    expecting! { Expected::Map => deserialize_map() }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.advance(Expected::Struct(fields), visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self.inner()?)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self.inner()?)
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom(""))
    }

    serde::forward_to_deserialize_any! { bytes byte_buf unit unit_struct enum identifier ignored_any }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_parts_of_a_type_are_described_from_the_outside_in() {
        let mut layout = Layout::default();
        describe::<BTreeMap<u32, Vec<Option<Duration>>>>(&mut layout, "value");
        describe::<BTreeMap<String, serde_json::Value>>(&mut layout, "left");
        let expected = [
            "type of value: object",
            "type of value[]: array",
            "type of value[][]: object",
            "fields of value[][]: secs, nanos",
            "type of value[][].secs: number",
            "type of value[][].nanos: number",
            "type of left: object",
        ];
        assert_eq!(Vec::from_iter(layout.0.lines()), expected);
    }
}
