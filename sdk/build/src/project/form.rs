//! How values are read from a project file, written to one, and described in its JSON Schema.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use derive_more::Deref;
use serde_json::{Value as Json, json};
use toml_edit::{Item, Table, Value};

use super::tree::{Content, Entry, Invalid, Location, Node};
use super::variables::Variables;

/// The `$defs` of a JSON Schema.
pub(super) type Definitions = serde_json::Map<String, Json>;

/// A way to write a value. Most types are their own form; a `u64` has one for each unit.
pub(super) trait Form {
    type Value: PartialEq;

    /// Reads a value that has passed [`check`](Self::check).
    fn read(node: &Node, variables: Variables<'_>) -> Result<Self::Value, Invalid>;

    /// Finds unknown keys, and the invalid values that do not depend on variables.
    fn check(node: &Node) -> Result<(), Invalid> {
        if node.has_variables() { Ok(()) } else { Self::read(node, &|_| None).map(drop) }
    }

    fn write(value: &Self::Value) -> Item;

    /// Its JSON Schema; by default, that of a string.
    fn schema(_: &mut Definitions) -> Json {
        json!({"type": "string"})
    }
}

/// Expands to the tokens in the brackets, or to the default after them if there are none.
macro_rules! or {
    ([] $($default:tt)+) => { $($default)+ };
    ([$($given:tt)+] $($default:tt)+) => { $($given)+ };
}

/// Defines a public struct and its [`Form`]. A row is `"key" field: Type [as Form] [= default];`, and a key
/// without a default is required. The comment of a row is its description in the schema.
macro_rules! table {
    (
        $(#[doc = $doc:literal])+
        $name:ident $(: $derive:ident)? $(checked by $conflict:path)? {$(
            $(#[doc = $key_doc:literal])+
            $key:literal $field:ident: $type:ty $(as $form:ty)? $(= $default:expr)?;
        )+}
    ) => {
        $(#[doc = $doc])+
        #[derive(Debug, Clone, PartialEq, Eq $(, $derive)?)]
        pub struct $name {
            $($(#[doc = $key_doc])+ pub $field: $type,)+
        }

        impl Form for $name {
            type Value = Self;

            fn read(node: &Node, variables: Variables<'_>) -> Result<Self, Invalid> {
                let read = |node: &Node| -> Result<Self, Invalid> {
                    Ok(Self {$($field: form::read_key::<or!([$($form)?] $type)>(
                        node, $key, or!([$(Some($default))?] None), variables,
                    )?,)+})
                };
                $(form::check_conflict::<Self>(node, &read, $conflict)?;)?
                read(node)
            }

            fn check(node: &Node) -> Result<(), Invalid> {
                node.check_keys(&[$($key),+])?;
                $(node.get($key).map_or(Ok(()), <or!([$($form)?] $type) as Form>::check)?;)+
                Ok(())
            }

            fn write(value: &Self) -> toml_edit::Item {
                let mut table = toml_edit::Table::new();
                $(form::write_key::<or!([$($form)?] $type)>(
                    &mut table, $key, &value.$field, or!([$(Some($default))?] None),
                );)+
                toml_edit::Item::Table(table)
            }

            fn schema(definitions: &mut form::Definitions) -> serde_json::Value {
                let mut table = form::table_schema(concat!($($doc),+));
                $(form::describe_key::<or!([$($form)?] $type)>(
                    &mut table, $key, concat!($($key_doc),+), or!([$(Some($default))?] None), definitions,
                );)+
                definitions.insert(stringify!($name).to_owned(), table);
                serde_json::json!({"$ref": concat!("#/$defs/", stringify!($name))})
            }
        }
    };
}

pub(super) use {or, table};

pub(super) fn read_key<F: Form>(
    table: &Node,
    key: &str,
    default: Option<F::Value>,
    variables: Variables<'_>,
) -> Result<F::Value, Invalid> {
    let Some(node) = table.get(key) else {
        return default.ok_or_else(|| table.location.invalid(format!("missing key `{key}`")));
    };
    if default.is_none() && matches!(&node.content, Content::List(list) if list.is_empty()) {
        return Err(node.location.invalid(format!("`{key}` must not be empty")));
    }
    F::read(node, variables)
}

pub(super) fn write_key<F: Form>(
    table: &mut Table,
    key: &str,
    value: &F::Value,
    default: Option<F::Value>,
) {
    if default.as_ref() != Some(value) {
        table.insert(key, F::write(value));
    }
}

/// Reports a conflict between the keys of a table, at the last key without which it disappears.
pub(super) fn check_conflict<T>(
    table: &Node,
    read: &dyn Fn(&Node) -> Result<T, Invalid>,
    conflict: fn(&T) -> Option<String>,
) -> Result<(), Invalid> {
    let Some(what) = conflict(&read(table)?) else { return Ok(()) };
    let is_involved = |entry: &&Entry| {
        let mut without = table.clone();
        without.take(&[entry.key.as_str()]);
        read(&without).is_ok_and(|value| conflict(&value).as_ref() != Some(&what))
    };
    let last = table.entries()?.iter().filter(is_involved).map(|entry| entry.location).max();
    Err(last.unwrap_or(table.location).invalid(what))
}

/// The schema of a table to which no key was added yet.
pub(super) fn table_schema(doc: &str) -> Json {
    json!({"type": "object", "description": doc.trim(), "required": [], "additionalProperties": false})
}

pub(super) fn describe_key<F: Form>(
    table: &mut Json,
    key: &str,
    doc: &str,
    default: Option<F::Value>,
    definitions: &mut Definitions,
) {
    table["properties"][key] = F::schema(definitions);
    table["properties"][key]["description"] = doc.trim().into();
    if let (None, Json::Array(required)) = (default, &mut table["required"]) {
        required.push(key.into());
    }
}

/// A declaration and the location of its name. Comparisons ignore the location.
#[derive(Debug, Clone, Eq, Deref)]
pub struct Located<T> {
    /// The location of its name.
    pub location: Location,
    /// The declaration.
    #[deref]
    pub declaration: T,
}

impl<T: PartialEq> PartialEq for Located<T> {
    fn eq(&self, other: &Self) -> bool {
        self.declaration == other.declaration
    }
}

impl<T> From<T> for Located<T> {
    fn from(declaration: T) -> Self {
        Self { location: Location::default(), declaration }
    }
}

impl<F: Form> Form for Located<F> {
    type Value = Located<F::Value>;

    fn read(node: &Node, variables: Variables<'_>) -> Result<Self::Value, Invalid> {
        let location = node.get("name").unwrap_or(node).location;
        Ok(Located { location, declaration: F::read(node, variables)? })
    }

    fn check(node: &Node) -> Result<(), Invalid> {
        F::check(node)
    }

    fn write(located: &Self::Value) -> Item {
        F::write(&located.declaration)
    }

    fn schema(definitions: &mut Definitions) -> Json {
        F::schema(definitions)
    }
}

impl<F: Form> Form for Option<F> {
    type Value = Option<F::Value>;

    fn read(node: &Node, variables: Variables<'_>) -> Result<Self::Value, Invalid> {
        F::read(node, variables).map(Some)
    }

    fn check(node: &Node) -> Result<(), Invalid> {
        F::check(node)
    }

    fn write(value: &Self::Value) -> Item {
        value.as_ref().map_or(Item::None, F::write)
    }

    fn schema(definitions: &mut Definitions) -> Json {
        F::schema(definitions)
    }
}

impl<F: Form> Form for Vec<F> {
    type Value = Vec<F::Value>;

    fn read(node: &Node, variables: Variables<'_>) -> Result<Self::Value, Invalid> {
        node.elements()?.iter().map(|element| F::read(element, variables)).collect()
    }

    fn check(node: &Node) -> Result<(), Invalid> {
        node.elements()?.iter().try_for_each(F::check)
    }

    fn write(values: &Self::Value) -> Item {
        let items: Vec<Item> = values.iter().map(F::write).collect();
        if items.iter().any(Item::is_table) {
            Item::ArrayOfTables(items.into_iter().flat_map(Item::into_table).collect())
        } else {
            Item::Value(Value::Array(items.into_iter().flat_map(Item::into_value).collect()))
        }
    }

    fn schema(definitions: &mut Definitions) -> Json {
        json!({"type": "array", "items": F::schema(definitions)})
    }
}

/// A table with any keys.
impl<F: Form> Form for BTreeMap<String, F> {
    type Value = BTreeMap<String, F::Value>;

    fn read(node: &Node, variables: Variables<'_>) -> Result<Self::Value, Invalid> {
        read_entries::<F>(node, variables).map(BTreeMap::from_iter)
    }

    fn write(values: &Self::Value) -> Item {
        inline_table(values.iter().map(|(name, value)| (name, F::write(value))))
    }

    fn schema(definitions: &mut Definitions) -> Json {
        json!({"type": "object", "additionalProperties": F::schema(definitions)})
    }
}

/// Named values in order: a table, or a list of `[NAME, VALUE]`, in which a name may repeat.
impl<F: Form> Form for Vec<(String, F)> {
    type Value = Vec<(String, F::Value)>;

    fn read(node: &Node, variables: Variables<'_>) -> Result<Self::Value, Invalid> {
        let Content::List(pairs) = &node.content else {
            return read_entries::<F>(node, variables);
        };
        let read_pair = |pair: &Node| -> Result<(String, F::Value), Invalid> {
            let Ok([name, value]) = pair.elements() else {
                return Err(pair.location.invalid("expected [NAME, VALUE]"));
            };
            Ok((String::read(name, variables)?, F::read(value, variables)?))
        };
        pairs.iter().map(read_pair).collect()
    }

    fn write(pairs: &Self::Value) -> Item {
        let names: BTreeSet<&String> = pairs.iter().map(|(name, _)| name).collect();
        if names.len() == pairs.len() {
            return inline_table(pairs.iter().map(|(name, value)| (name, F::write(value))));
        }
        let pairs = pairs.iter().map(|(name, value)| {
            let pair = [String::write(name), F::write(value)];
            Value::Array(pair.into_iter().flat_map(Item::into_value).collect())
        });
        Item::Value(Value::Array(pairs.collect()))
    }

    fn schema(definitions: &mut Definitions) -> Json {
        let value = F::schema(definitions);
        let parts = json!([{"type": "string"}, value]);
        let pair = json!({"type": "array", "prefixItems": parts, "minItems": 2, "maxItems": 2});
        json!({"type": ["object", "array"], "additionalProperties": value, "items": pair})
    }
}

fn read_entries<F: Form>(
    table: &Node,
    variables: Variables<'_>,
) -> Result<Vec<(String, F::Value)>, Invalid> {
    let entries = table.entries()?.iter();
    entries.map(|entry| Ok((entry.key.clone(), F::read(&entry.node, variables)?))).collect()
}

pub(super) fn inline_table<K: Display>(entries: impl IntoIterator<Item = (K, Item)>) -> Item {
    let values = entries
        .into_iter()
        .filter_map(|(key, item)| item.into_value().ok().map(|value| (key.to_string(), value)));
    Item::Value(Value::InlineTable(values.collect()))
}
