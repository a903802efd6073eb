//! The keys of the tables in a project file, and the macros that declare them.
//!
//! A table is a struct with one *row* for each field. From the rows, the macros derive how the table is
//! checked, read, written and described in the JSON Schema. A row is either a single [`Key`], or a [`Group`]:
//! a struct whose keys are part of the same TOML table, as with serde's `flatten`. The [`Form`] of a key
//! defines how its value is written, for example as a duration or as a size.

use std::marker::PhantomData;

use serde_json::{Value as Json, json};
use toml_edit::Table;

use super::form::{Context, Definitions, Form};
use super::syntax::{FileText, Invalid, Node, as_list, as_table, as_table_mut};

/// A struct whose fields are keys of a TOML table. The table may have other keys too.
pub(super) trait Keys: Sized {
    /// Returns the names of the keys, in the order in which they are written.
    fn key_names() -> Vec<&'static str>;

    /// Applies [`Form::check`] to the value of each key that `table` has.
    fn check_values(table: &Node<'_>, file: &FileText<'_>) -> Result<(), Invalid>;

    /// Reads the struct from `table`. A missing key gets its default, or is an error if it has none.
    fn read_keys(table: &Node<'_>, context: Context<'_>) -> Result<Self, Invalid>;

    /// Adds the fields that differ from their defaults to `table`.
    fn write_keys(&self, table: &mut Table);

    /// Adds the keys to `schema`, which is the JSON Schema of a table.
    fn describe_keys(schema: &mut Json, definitions: &mut Definitions);
}

/// A row for a single key, whose value has the form `F`. Its methods implement [`Keys`] for one field.
pub(super) struct Key<F: Form> {
    pub(super) name: &'static str,
    /// The description of the key in the JSON Schema.
    pub(super) description: &'static str,
    /// The value of the field if the key is missing, or `None` if the key is required.
    pub(super) default: Option<F::Value>,
}

impl<F: Form> Key<F> {
    pub(super) fn names(self) -> Vec<&'static str> {
        vec![self.name]
    }

    pub(super) fn check(self, table: &Node<'_>, file: &FileText<'_>) -> Result<(), Invalid> {
        match table.get_ref().get(self.name) {
            Some(node) => F::check(node, file),
            None => Ok(()),
        }
    }

    pub(super) fn read(self, table: &Node<'_>, context: Context<'_>) -> Result<F::Value, Invalid> {
        let Self { name, default, .. } = self;
        let Some(node) = table.get_ref().get(name) else {
            return default.ok_or_else(|| Invalid::at(table, format!("missing key `{name}`")));
        };

        let is_required = default.is_none();
        if is_required && as_list(node).is_ok_and(|list| list.is_empty()) {
            return Err(Invalid::at(node, format!("`{name}` must not be empty")));
        }
        F::read(node, context)
    }

    pub(super) fn write(self, value: &F::Value, table: &mut Table) {
        if self.default.as_ref() == Some(value) {
            return;
        }
        let item = F::write(value);
        if !item.is_none() {
            table.insert(self.name, item);
        }
    }

    pub(super) fn describe(self, schema: &mut Json, definitions: &mut Definitions) {
        let mut property = F::schema(definitions);
        property["description"] = self.description.trim().into();
        schema["properties"][self.name] = property;

        if self.default.is_none()
            && let Json::Array(required) = &mut schema["required"]
        {
            required.push(self.name.into());
        }
    }
}

/// A row for a field of type `G`, whose own keys are part of the enclosing table. It has the methods of a [`Key`].
pub(super) struct Group<G>(PhantomData<G>);

impl<G: Keys> Group<G> {
    pub(super) const ROW: Self = Self(PhantomData);

    pub(super) fn names(self) -> Vec<&'static str> {
        G::key_names()
    }

    pub(super) fn check(self, table: &Node<'_>, file: &FileText<'_>) -> Result<(), Invalid> {
        G::check_values(table, file)
    }

    pub(super) fn read(self, table: &Node<'_>, context: Context<'_>) -> Result<G, Invalid> {
        G::read_keys(table, context)
    }

    pub(super) fn write(self, group: &G, table: &mut Table) {
        group.write_keys(table);
    }

    pub(super) fn describe(self, schema: &mut Json, definitions: &mut Definitions) {
        G::describe_keys(schema, definitions);
    }
}

/// Defines a public struct that is a table of the project file, and implements [`Keys`] and [`Form`] for it.
///
/// A row has one of two shapes:
///
/// - `"key" field: Type [as Form] [= default];` is a key. The form defaults to the type, and a key without a
///   default is required. The doc comment is also the key's description in the JSON Schema.
/// - `..field: Type;` is a [`Group`].
///
/// `Name: Default` derives `Default`. `checked by function` names a function that returns an error
/// message if the table's keys contradict each other; see [`check_conflict`].
macro_rules! table {
    (
        $(#[doc = $doc:literal])+
        $name:ident $(: $derive:ident)? $(checked by $conflict:path)? {$(
            $(#[doc = $key_doc:literal])+
            $($key:literal)? $(..)? $field:ident: $type:ty $(as $form:ty)? $(= $default:expr)?;
        )+}
    ) => {
        $(#[doc = $doc])+
        #[derive(Debug, Clone, PartialEq, Eq $(, $derive)?)]
        pub struct $name {
            $($(#[doc = $key_doc])+ pub $field: $type,)+
        }

        keys::implement_keys!($name {$(
            $field: keys::row!(
                [$($key)?] or!([$($form)?] $type), concat!($($key_doc),+), or!([$(Some($default))?] None)
            );
        )+});

        impl Form for $name {
            type Value = Self;

            fn read(node: &Node<'_>, context: Context<'_>) -> Result<Self, Invalid> {
                $(keys::check_conflict::<Self>(node, context, $conflict)?;)?
                Self::read_keys(node, context)
            }

            fn check(node: &Node<'_>, file: &FileText<'_>) -> Result<(), Invalid> {
                check_keys(node, &Self::key_names())?;
                Self::check_values(node, file)
            }

            fn write(value: &Self) -> toml_edit::Item {
                let mut table = toml_edit::Table::new();
                value.write_keys(&mut table);
                toml_edit::Item::Table(table)
            }

            fn schema(definitions: &mut Definitions) -> serde_json::Value {
                keys::define_schema::<Self>(stringify!($name), concat!($($doc),+), definitions)
            }
        }
    };
}

/// Defines a public struct of settings that are both keys of the project file and flags of a command.
///
/// `Name for Target` also defines the conversions from and to `Target`, which must have fields with the same
/// names and types. A row is:
///
/// ```text
/// /// The description of the key in the JSON Schema.
/// #[arg(long, help = "The help of the flag")]
/// "key" field: Type [as Form];
/// ```
///
/// `#[arg]` is the attribute of clap's derive; `#[arg(skip)]` declares a key without a flag. A missing key gets
/// the `Default` of its type.
macro_rules! setting_group {
    (
        $(#[doc = $doc:literal])+
        $name:ident for $target:ident {$(
            $(#[doc = $key_doc:literal])+
            #[arg($($arg:tt)+)]
            $key:literal $field:ident: $type:ty $(as $form:ty)?;
        )+}
    ) => {
        $(#[doc = $doc])+
        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        #[cfg_attr(feature = "clap", derive(clap::Args))]
        pub struct $name {$(
            $(#[doc = $key_doc])+
            #[cfg_attr(feature = "clap", arg($($arg)+))]
            pub $field: $type,
        )+}

        keys::implement_keys!($name {$(
            $field: keys::row!(
                [$key] or!([$($form)?] $type), concat!($($key_doc),+), Some(Default::default())
            );
        )+});

        impl $name {
            /// Overwrites the fields of `target` that have the same names as these settings.
            pub fn copy_to(&self, target: &mut $target) {
                $(target.$field = Clone::clone(&self.$field);)+
            }
        }

        impl From<&$target> for $name {
            fn from(target: &$target) -> Self {
                Self { $($field: Clone::clone(&target.$field),)+ }
            }
        }
    };
}

/// Expands to a [`Key`] if the brackets hold the name of a key, and otherwise to a [`Group`].
macro_rules! row {
    ([$key:literal] $form:ty, $description:expr, $default:expr) => {
        keys::Key::<$form> { name: $key, description: $description, default: $default }
    };
    ([] $group:ty, $description:expr, $default:expr) => {
        keys::Group::<$group>::ROW
    };
}

/// Implements [`Keys`] for a struct, given the [`Key`] or [`Group`] of each field.
macro_rules! implement_keys {
    ($name:ident { $($field:ident: $row:expr;)+ }) => {
        impl Keys for $name {
            fn key_names() -> Vec<&'static str> {
                [$($row.names()),+].concat()
            }

            fn check_values(table: &Node<'_>, file: &FileText<'_>) -> Result<(), Invalid> {
                $($row.check(table, file)?;)+
                Ok(())
            }

            fn read_keys(table: &Node<'_>, context: Context<'_>) -> Result<Self, Invalid> {
                Ok(Self { $($field: $row.read(table, context)?,)+ })
            }

            fn write_keys(&self, table: &mut toml_edit::Table) {
                $($row.write(&self.$field, table);)+
            }

            fn describe_keys(schema: &mut serde_json::Value, definitions: &mut Definitions) {
                $($row.describe(schema, definitions);)+
            }
        }
    };
}

pub(super) use {implement_keys, row, setting_group, table};

/// Rejects a table whose keys contradict each other. `conflict` returns the message for such a table.
///
/// The error points at the last key in the file whose removal resolves the conflict, or else at the table.
pub(super) fn check_conflict<T: Keys>(
    table: &Node<'_>,
    context: Context<'_>,
    conflict: fn(&T) -> Option<String>,
) -> Result<(), Invalid> {
    let Some(message) = conflict(&T::read_keys(table, context)?) else { return Ok(()) };

    let mut involved = Vec::new();
    for key in as_table(table)?.keys() {
        let mut without_key = table.clone();
        as_table_mut(&mut without_key)?.remove(key);
        let rest = T::read_keys(&without_key, context);
        if rest.is_ok_and(|rest| conflict(&rest).as_ref() != Some(&message)) {
            involved.push(key.span().start);
        }
    }
    let offset = involved.into_iter().max().unwrap_or_else(|| table.span().start);
    Err(Invalid { offset, message })
}

/// Adds the JSON Schema of the table `T` to `definitions` under `name`, and returns a `$ref` to it.
pub(super) fn define_schema<T: Keys>(
    name: &str,
    description: &str,
    definitions: &mut Definitions,
) -> Json {
    let mut schema = json!({
        "type": "object",
        "description": description.trim(),
        "required": [],
        "additionalProperties": false
    });
    T::describe_keys(&mut schema, definitions);
    definitions.insert(name.to_owned(), schema);
    json!({"$ref": format!("#/$defs/{name}")})
}
