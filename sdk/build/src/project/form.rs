//! How values are read from a project file, written to one, and described in its JSON Schema.
//!
//! A [`Form`] defines the notation of one kind of value. This file has the forms of optional
//! values, lists and maps; `scalars.rs` has those of single values, and `keys.rs` derives those of
//! tables.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::marker::PhantomData;

use derive_more::Deref;
use logmill_model::{Update, is_default};
use serde_json::{Value as Json, json};
use toml_edit::{Item, Value};

use super::syntax::{FileText, Invalid, Location, Node, as_list, as_table, has_variables};
use super::variables::{Variables, substitute};

/// The `$defs` of a JSON Schema: the schemas of the project file's tables, by name.
pub(super) type Definitions = serde_json::Map<String, Json>;

/// The inputs that reading a value from a project file needs, other than the value itself.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    /// The text of the file that the value was parsed from.
    pub(super) file: &'a FileText<'a>,
    /// Looks up the value for a `${VARIABLE}` in a string.
    pub(super) variables: Variables<'a>,
}

/// The notation of one kind of value in a project file. Most types are their own form. A type with
/// several notations has a marker type for each: a `u64` may be a duration or a size.
pub(super) trait Form {
    /// The Rust type of the values that are written in this form.
    type Value: PartialEq;

    /// Reads a value from a node that has passed [`check`](Self::check), and replaces its
    /// variables.
    fn read(node: &Node<'_>, context: Context<'_>) -> Result<Self::Value, Invalid>;

    /// Validates a node as far as that is possible without variables: it finds unknown keys, and
    /// invalid values that contain no variable.
    fn check(node: &Node<'_>, file: &FileText<'_>) -> Result<(), Invalid> {
        if !has_variables(node) {
            Self::read(node, Context { file, variables: &|_| None })?;
        }
        Ok(())
    }

    /// Returns the TOML that [`read`](Self::read) turns into `value`. `Item::None` omits the key.
    fn write(value: &Self::Value) -> Item;

    /// Returns the JSON Schema of the form, and adds the tables that it refers to to the
    /// definitions. The default describes a string.
    fn schema(_: &mut Definitions) -> Json {
        json!({"type": "string"})
    }
}

/// Expands to the tokens in the brackets, or to the default after them if there are none.
macro_rules! or {
    ([] $($default:tt)+) => { $($default)+ };
    ([$($given:tt)+] $($default:tt)+) => { $($given)+ };
}

pub(super) use or;

/// A declared resource together with its position in the project file. Comparisons ignore the
/// position.
#[derive(Debug, Clone, Eq, Deref)]
pub struct Located<T> {
    /// Where the resource's `name` is in the project file.
    pub location: Location,
    /// The keys and values of the resource.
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

    fn read(node: &Node<'_>, context: Context<'_>) -> Result<Self::Value, Invalid> {
        let name = node.get_ref().get("name").unwrap_or(node);
        let location = context.file.locate(name.span().start);
        Ok(Located { location, declaration: F::read(node, context)? })
    }

    fn check(node: &Node<'_>, file: &FileText<'_>) -> Result<(), Invalid> {
        F::check(node, file)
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

    fn read(node: &Node<'_>, context: Context<'_>) -> Result<Self::Value, Invalid> {
        F::read(node, context).map(Some)
    }

    fn check(node: &Node<'_>, file: &FileText<'_>) -> Result<(), Invalid> {
        F::check(node, file)
    }

    fn write(value: &Self::Value) -> Item {
        value.as_ref().map_or(Item::None, F::write)
    }

    fn schema(definitions: &mut Definitions) -> Json {
        F::schema(definitions)
    }
}

/// The form of an optional key for which the `Default` of its type means the same as a missing key. That value is
/// read as `None`, and is not written.
pub(super) struct OmitDefault<F>(PhantomData<F>);

impl<F: Form<Value: Default>> Form for OmitDefault<F> {
    type Value = Option<F::Value>;

    fn read(node: &Node<'_>, context: Context<'_>) -> Result<Self::Value, Invalid> {
        let value = F::read(node, context)?;
        Ok(if is_default(&value) { None } else { Some(value) })
    }

    fn write(value: &Self::Value) -> Item {
        match value {
            Some(value) if !is_default(value) => F::write(value),
            _ => Item::None,
        }
    }

    fn schema(definitions: &mut Definitions) -> Json {
        F::schema(definitions)
    }
}

/// The form of an [`Update`] that sets a value of the form `F`. A project file clears a setting by omitting its
/// key, so [`Update::Clear`] is neither read nor written.
pub(super) struct Set<F>(PhantomData<F>);

impl<F: Form> Form for Set<F> {
    type Value = Update<F::Value>;

    fn read(node: &Node<'_>, context: Context<'_>) -> Result<Self::Value, Invalid> {
        F::read(node, context).map(Update::Set)
    }

    fn write(update: &Self::Value) -> Item {
        match update {
            Update::Set(value) => F::write(value),
            Update::Clear => Item::None,
        }
    }

    fn schema(definitions: &mut Definitions) -> Json {
        F::schema(definitions)
    }
}

/// The form of an optional limit: a value of the form `F`, or the word `W`, with which the
/// `logmill` command removes that limit. The word means the same as a missing key, so it is read as `None`.
pub(super) struct Limit<F, W = Unlimited>(PhantomData<(F, W)>);

/// The word that is written in place of a value to say that there is no [`Limit`].
pub(super) trait NoLimit {
    const WORD: &str;
}

/// The word `unlimited`, for a limit on a quantity.
pub(super) enum Unlimited {}

/// The word `never`, for the time after which something happens.
pub(super) enum Never {}

impl NoLimit for Unlimited {
    const WORD: &str = "unlimited";
}

impl NoLimit for Never {
    const WORD: &str = "never";
}

impl<F: Form, W: NoLimit> Form for Limit<F, W> {
    type Value = Option<Update<F::Value>>;

    fn read(node: &Node<'_>, context: Context<'_>) -> Result<Self::Value, Invalid> {
        if String::read(node, context).is_ok_and(|text| text == W::WORD) {
            return Ok(None);
        }
        Option::<Set<F>>::read(node, context)
    }

    fn write(limit: &Self::Value) -> Item {
        Option::<Set<F>>::write(limit)
    }

    fn schema(definitions: &mut Definitions) -> Json {
        F::schema(definitions)
    }
}

impl<F: Form> Form for Vec<F> {
    type Value = Vec<F::Value>;

    fn read(node: &Node<'_>, context: Context<'_>) -> Result<Self::Value, Invalid> {
        as_list(node)?.iter().map(|element| F::read(element, context)).collect()
    }

    fn check(node: &Node<'_>, file: &FileText<'_>) -> Result<(), Invalid> {
        as_list(node)?.iter().try_for_each(|element| F::check(element, file))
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

/// A map is written as a table with arbitrary keys.
impl<F: Form> Form for BTreeMap<String, F> {
    type Value = BTreeMap<String, F::Value>;

    fn read(node: &Node<'_>, context: Context<'_>) -> Result<Self::Value, Invalid> {
        read_entries::<F>(node, context).map(BTreeMap::from_iter)
    }

    fn write(values: &Self::Value) -> Item {
        inline_table(values.iter().map(|(name, value)| (name, F::write(value))))
    }

    fn schema(definitions: &mut Definitions) -> Json {
        json!({"type": "object", "additionalProperties": F::schema(definitions)})
    }
}

/// A table whose keys are hosts. They may have variables, like the list of hosts that they refer to.
pub(super) struct ByHost<F>(PhantomData<F>);

impl<F: Form> Form for ByHost<F> {
    type Value = BTreeMap<String, F::Value>;

    fn read(node: &Node<'_>, context: Context<'_>) -> Result<Self::Value, Invalid> {
        let mut hosts = BTreeMap::new();
        for (written, value) in read_entries::<F>(node, context)? {
            let host = substitute(&written, context.variables)
                .map_err(|error| Invalid::at(node, error))?;
            if hosts.insert(host, value).is_some() {
                return Err(Invalid::at(
                    node,
                    format!("{written} names the same host as another key"),
                ));
            }
        }
        Ok(hosts)
    }

    fn write(values: &Self::Value) -> Item {
        BTreeMap::<String, F>::write(values)
    }

    fn schema(definitions: &mut Definitions) -> Json {
        BTreeMap::<String, F>::schema(definitions)
    }
}

/// Named values that keep their order are written as a table, or as a list of `[NAME, VALUE]` pairs
/// if a name repeats.
impl<F: Form> Form for Vec<(String, F)> {
    type Value = Vec<(String, F::Value)>;

    fn read(node: &Node<'_>, context: Context<'_>) -> Result<Self::Value, Invalid> {
        let Ok(pairs) = as_list(node) else {
            return read_entries::<F>(node, context);
        };
        let read_pair = |pair: &Node<'_>| -> Result<(String, F::Value), Invalid> {
            let Ok([name, value]) = as_list(pair) else {
                return Err(Invalid::at(pair, "expected [NAME, VALUE]"));
            };
            Ok((String::read(name, context)?, F::read(value, context)?))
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

/// Reads the entries of a table with arbitrary keys, in the order of the file.
fn read_entries<F: Form>(
    table: &Node<'_>,
    context: Context<'_>,
) -> Result<Vec<(String, F::Value)>, Invalid> {
    let mut entries = Vec::new();
    for (key, node) in as_table(table)? {
        entries.push((key.get_ref().to_string(), F::read(node, context)?));
    }
    Ok(entries)
}

/// Returns a TOML inline table with these keys and values. Entries without a value are omitted.
pub(super) fn inline_table<K: Display>(entries: impl IntoIterator<Item = (K, Item)>) -> Item {
    let values = entries
        .into_iter()
        .filter_map(|(key, item)| item.into_value().ok().map(|value| (key.to_string(), value)));
    Item::Value(Value::InlineTable(values.collect()))
}
