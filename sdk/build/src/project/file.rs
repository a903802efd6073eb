//! The project file's schema. Unknown keys are errors; paths are relative to the file's directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde::de::{Deserializer, Error as _};
use toml::Value;

use super::{Deploy, Input, Module, Project, Source};
use crate::{World, parse_bytes, parse_ms};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProjectFile {
    name: Option<String>,
    world: Option<World>,
    build: Option<String>,
    component: Option<PathBuf>,
    input: Option<Input>,
    deploy: Option<Deploy>,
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
    world: Option<World>,
    path: PathBuf,
    build: Option<String>,
    component: Option<PathBuf>,
    #[serde(default)]
    deploy: Deploy,
    expect: Option<Expect>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Expect {
    file: PathBuf,
}

/// Parses the project file of `dir` without accessing the file system. Errors describe the problem
/// and its location.
pub(super) fn parse(text: &str, dir: &Path) -> Result<Project, String> {
    let mut file: ProjectFile =
        toml::from_str(text).map_err(|error| error.to_string().trim_end().to_owned())?;
    let input = file.input.take().map(|input| Input { file: dir.join(input.file), ..input });
    let setup = std::mem::take(&mut file.setup);
    let mut modules = Vec::<Module>::new();
    if file.module_key().is_none() && file.modules.is_empty() && !setup.is_empty() {
        return Ok(Project { dir: dir.to_owned(), setup, modules, input });
    }
    for table in file.modules()? {
        let name = &table.name;
        if modules.iter().any(|module| module.name == *name) {
            return Err(format!("two modules have the name {name:?}; rename one"));
        }
        modules.push(table.into_module(dir)?);
    }
    Ok(Project { dir: dir.to_owned(), setup, modules, input })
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
    fn modules(self) -> Result<Vec<ModuleTable>, String> {
        if self.modules.is_empty() {
            let name = self.name.ok_or("it has neither a `name` nor a `[[module]]`; add a name")?;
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
            Some(key) => Err(format!(
                "`{key}` belongs to one module, but there are several; move it below a [[module]]"
            )),
            None => Ok(self.modules),
        }
    }
}

impl ModuleTable {
    fn into_module(self, dir: &Path) -> Result<Module, String> {
        let name = self.name;
        let source = match (self.build, self.component.map(|file| dir.join(file))) {
            (None, None) => Source::Cargo,
            (None, Some(component)) => Source::Component(component),
            (Some(command), Some(component)) => Source::Command { command, component },
            (Some(_), None) => {
                return Err(format!(
                    "the module {name:?} has a `build` but no `component`; add the file it creates"
                ));
            }
        };
        Ok(Module {
            has_project_file: true,
            name,
            world: self.world,
            source,
            deploy: self.deploy,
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

fn to_text<E: serde::de::Error>(value: Value) -> Result<String, E> {
    match value {
        Value::String(text) => Ok(text),
        Value::Integer(number) => Ok(number.to_string()),
        Value::Float(number) => Ok(number.to_string()),
        Value::Boolean(yes) => Ok(yes.to_string()),
        _ => Err(E::custom("expected text, a number or a boolean")),
    }
}

pub(super) fn text<'de, D: Deserializer<'de>>(value: D) -> Result<Option<String>, D::Error> {
    to_text(Value::deserialize(value)?).map(Some)
}

pub(super) fn config<'de, D: Deserializer<'de>>(
    table: D,
) -> Result<Option<Vec<(String, String)>>, D::Error> {
    let table = BTreeMap::<String, Value>::deserialize(table)?;
    table
        .into_iter()
        .map(|(name, value)| Ok((name, to_text(value)?)))
        .collect::<Result<_, _>>()
        .map(Some)
}

pub(super) fn unrouted<'de, D: Deserializer<'de>>(text: D) -> Result<Option<String>, D::Error> {
    let text = String::deserialize(text)?;
    match &*text {
        "keep" | "refuse" => Ok(Some(text)),
        _ => Err(D::Error::unknown_variant(&text, &["keep", "refuse"])),
    }
}

pub(super) fn bytes<'de, D: Deserializer<'de>>(size: D) -> Result<Option<u64>, D::Error> {
    let size: String = to_text(Value::deserialize(size)?)?;
    parse_bytes(&size).map(Some).map_err(D::Error::custom)
}

pub(super) fn ms<'de, D: Deserializer<'de>>(time: D) -> Result<Option<u64>, D::Error> {
    parse_ms(&String::deserialize(time)?).map(Some).map_err(D::Error::custom)
}
