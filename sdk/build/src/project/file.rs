//! The project file's schema. Unknown keys are errors; paths are relative to the file's directory.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use logmill_model::{
    Backoff, DeploymentPatch, Idempotency, Order, OutputGrant, StartPosition, TopicName, Unrouted,
};
use serde::Deserialize;
use serde::de::{Deserializer, Error as _};
use toml::{Spanned, Value};

use super::{FILE, Input, Module, Project, Source};
use crate::{Error, World, parse_bytes, parse_ms};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProjectFile {
    name: Option<String>,
    world: Option<Parsed<World>>,
    build: Option<String>,
    component: Option<PathBuf>,
    input: Option<Input>,
    deploy: Option<DeployTable>,
    expect: Option<Expect>,
    #[serde(default)]
    setup: Vec<String>,
    #[serde(default, rename = "module")]
    modules: Vec<ModuleTable>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ModuleTable {
    name: String,
    world: Option<Parsed<World>>,
    path: PathBuf,
    build: Option<String>,
    component: Option<PathBuf>,
    #[serde(default)]
    deploy: DeployTable,
    expect: Option<Expect>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct DeployTable {
    on: Option<Vec<Parsed<TopicName>>>,
    out: Option<Vec<Parsed<OutputGrant>>>,
    config: Option<BTreeMap<String, Spanned<Value>>>,
    from: Option<Parsed<StartPosition>>,
    max_attempts: Option<u32>,
    backoff: Option<Backoff>,
    order: Option<Order>,
    max_parked: Option<u32>,
    dlq: Option<Parsed<TopicName>>,
    idempotency: Option<Parsed<Idempotency>>,
    #[serde(deserialize_with = "ms")]
    idempotency_window: Option<u64>,
    allow_http: Option<Vec<String>>,
    allow_private: Option<bool>,
    #[serde(deserialize_with = "secrets")]
    secrets: Option<Vec<(String, String)>>,
    #[serde(deserialize_with = "unrouted")]
    unrouted: Option<Unrouted>,
    alternate: Option<Parsed<TopicName>>,
    #[serde(deserialize_with = "bytes")]
    memory: Option<u64>,
    #[serde(deserialize_with = "ms")]
    deadline: Option<u64>,
    #[serde(deserialize_with = "bytes")]
    max_state: Option<u64>,
    paused: bool,
}

/// A value that is written as the argument of its flag.
struct Parsed<T>(T);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Expect {
    file: PathBuf,
}

/// Parses the project file of `dir` without accessing the file system. Errors describe the problem
/// and its location.
pub(super) fn parse(text: &str, dir: &Path) -> Result<Project, Error> {
    let mut file: ProjectFile =
        toml::from_str(text).map_err(|error| invalid(dir, error.to_string().trim_end()))?;
    let input = file.input.take().map(|input| Input { file: dir.join(input.file), ..input });
    let setup = std::mem::take(&mut file.setup);
    let mut modules = Vec::<Module>::new();
    if file.module_key().is_none() && file.modules.is_empty() && !setup.is_empty() {
        return Ok(Project { dir: dir.to_owned(), setup, modules, input });
    }
    for table in file.modules(dir)? {
        let name = &table.name;
        if modules.iter().any(|module| module.name == *name) {
            return Err(invalid(dir, format!("two modules have the name {name:?}; rename one")));
        }
        modules.push(table.into_module(dir, text)?);
    }
    Ok(Project { dir: dir.to_owned(), setup, modules, input })
}

fn invalid(dir: &Path, what: impl Into<String>) -> Error {
    Error::ProjectFile { file: dir.join(FILE), what: what.into() }
}

impl ProjectFile {
    /// A top-level key that describes a module, if there is one.
    fn module_key(&self) -> Option<&'static str> {
        let keys = [
            ("name", self.name.is_some()),
            ("world", self.world.is_some()),
            ("build", self.build.is_some()),
            ("component", self.component.is_some()),
            ("deploy", self.deploy.is_some()),
            ("expect", self.expect.is_some()),
        ];
        keys.into_iter().find_map(|(key, is_present)| is_present.then_some(key))
    }

    /// The modules of the file: several tables, or the file itself.
    fn modules(self, dir: &Path) -> Result<Vec<ModuleTable>, Error> {
        if self.modules.is_empty() {
            let what = "it has neither a `name` nor a `[[module]]`; add a name";
            let name = self.name.ok_or_else(|| invalid(dir, what))?;
            return Ok(vec![ModuleTable {
                name,
                world: self.world,
                path: PathBuf::new(),
                build: self.build,
                component: self.component,
                deploy: self.deploy.unwrap_or_default(),
                expect: self.expect,
            }]);
        }
        match self.module_key() {
            Some(key) => Err(invalid(
                dir,
                format!(
                    "`{key}` belongs to one module, but there are several; move it below a [[module]]"
                ),
            )),
            None => Ok(self.modules),
        }
    }
}

impl ModuleTable {
    fn into_module(mut self, dir: &Path, text: &str) -> Result<Module, Error> {
        let name = self.name;
        let source = match (self.build, self.component.map(|file| dir.join(file))) {
            (None, None) => Source::Cargo,
            (None, Some(component)) => Source::Component(component),
            (Some(command), Some(component)) => Source::Command { command, component },
            (Some(_), None) => {
                return Err(invalid(
                    dir,
                    format!(
                        "the module {name:?} has a `build` but no `component`; add the file it creates"
                    ),
                ));
            }
        };
        if self.deploy.unrouted.is_some() && self.deploy.alternate.is_some() {
            return Err(invalid(
                dir,
                format!("the module {name:?} has `unrouted` and `alternate`; choose one"),
            ));
        }
        let config = self.deploy.config.take().map(|table| config(table, text, dir)).transpose()?;
        Ok(Module {
            has_project_file: true,
            name,
            world: self.world.map(|world| world.0),
            source,
            paused: self.deploy.paused,
            deploy: DeploymentPatch { config, ..DeploymentPatch::from(self.deploy) },
            expect: self.expect.map(|expect| dir.join(expect.file)),
            // Joining an empty path would add a slash.
            dir: if self.path.as_os_str().is_empty() {
                dir.to_owned()
            } else {
                dir.join(self.path)
            },
        })
    }
}

impl From<DeployTable> for DeploymentPatch {
    fn from(table: DeployTable) -> Self {
        let alternate = table.alternate.map(|topic| Unrouted::Alternate(topic.0));
        Self {
            on: table.on.map(|on| on.into_iter().map(|topic| topic.0).collect()),
            out: table.out.map(|out| out.into_iter().map(|grant| grant.0).collect()),
            config: None,
            from: table.from.map(|from| from.0),
            max_attempts: table.max_attempts,
            backoff: table.backoff,
            order: table.order,
            max_parked: table.max_parked,
            dlq: table.dlq.map(|topic| topic.0),
            idempotency: table.idempotency.map(|source| source.0),
            idempotency_window_ms: table.idempotency_window,
            unrouted: table.unrouted.or(alternate),
            allow_http: table.allow_http,
            allow_private: table.allow_private,
            secrets: table.secrets,
            memory_bytes: table.memory,
            deadline_ms: table.deadline,
            max_state_bytes: table.max_state,
            selection: None,
            built_in: None,
        }
    }
}

fn to_text<E: serde::de::Error>(value: Value) -> Result<String, E> {
    match value {
        Value::String(text) => Ok(text),
        Value::Integer(number) => Ok(number.to_string()),
        Value::Boolean(yes) => Ok(yes.to_string()),
        _ => Err(E::custom("expected text, an integer or a boolean; put the value in quotes")),
    }
}

impl<'de, T: FromStr<Err: Display>> Deserialize<'de> for Parsed<T> {
    fn deserialize<D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        let text: String = to_text(Value::deserialize(value)?)?;
        text.parse().map(Self).map_err(D::Error::custom)
    }
}

/// Converts config values to text. Floats keep their digits in `file`: `1.10` may be a version.
fn config(
    table: BTreeMap<String, Spanned<Value>>,
    file: &str,
    dir: &Path,
) -> Result<Vec<(String, String)>, Error> {
    let entry = |(name, value): (String, Spanned<Value>)| match value.get_ref() {
        Value::String(text) => Ok((name, text.clone())),
        Value::Integer(number) => Ok((name, number.to_string())),
        Value::Array(_) | Value::Table(_) => Err(invalid(
            dir,
            format!("config.{name} must be text, a number or a boolean; put it in quotes"),
        )),
        _ => Ok((name, file[value.span()].replace('_', ""))),
    };
    table.into_iter().map(entry).collect()
}

fn secrets<'de, D: Deserializer<'de>>(table: D) -> Result<Option<Vec<(String, String)>>, D::Error> {
    let table = BTreeMap::<String, Value>::deserialize(table)?;
    table
        .into_iter()
        .map(|(name, value)| Ok((name, to_text(value)?)))
        .collect::<Result<_, _>>()
        .map(Some)
}

fn unrouted<'de, D: Deserializer<'de>>(text: D) -> Result<Option<Unrouted>, D::Error> {
    let text = String::deserialize(text)?;
    match &*text {
        "keep" => Ok(Some(Unrouted::Keep)),
        "refuse" => Ok(Some(Unrouted::Refuse)),
        _ => Err(D::Error::unknown_variant(&text, &["keep", "refuse"])),
    }
}

fn bytes<'de, D: Deserializer<'de>>(size: D) -> Result<Option<u64>, D::Error> {
    let size: String = to_text(Value::deserialize(size)?)?;
    parse_bytes(&size).map(Some).map_err(D::Error::custom)
}

fn ms<'de, D: Deserializer<'de>>(time: D) -> Result<Option<u64>, D::Error> {
    parse_ms(&String::deserialize(time)?).map(Some).map_err(D::Error::custom)
}
