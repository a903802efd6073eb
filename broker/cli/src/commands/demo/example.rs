//! The example project that the demo runs, and its input. A *delivery* is a record with one GitHub
//! webhook request.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use logmill_build::World;
use logmill_build::project::{Module, Source};
use logmill_model::Record;

use super::unpack::{unpack, versioned_dir_name};
use crate::input::Records;
use crate::mapping::{LineFormat, Mapping};
use crate::project::{self, ProjectInput};
use crate::{Result, embedded};

/// The example's directory in the repository.
const DIR: &str = "examples/github-triage";
/// The files with unusual deliveries: malformed ones, and ones without an author, which the
/// consumer handles only with the configuration key [`FIX`].
const EDGE_CASE_FILES: [&str; 2] = ["malformed.ndjson", "ghosts.ndjson"];
/// The configuration key that fixes the consumer's bug.
pub(super) const FIX: &str = "deleted_author";
/// The correct value of the consumer's setting `team`, which it writes into its outputs. The demo
/// first runs with another value, and then repairs the outputs with this one.
pub(super) const RIGHT_TEAM: &str = "platform";
/// The header that identifies a delivery.
const DELIVERY: &str = "delivery";
/// The number of repositories for which the demo copies the example's deliveries.
const REPOSITORIES: usize = 20;
/// One in this many deliveries is repeated, as GitHub does if a response was late.
const REPEAT_EVERY: usize = 7;

/// The example's modules and input.
pub(super) struct Example {
    dir: PathBuf,
    pub(super) router: Module,
    pub(super) consumer: Module,
    pub(super) input: ProjectInput,
}

impl Example {
    /// Unpacks the embedded example into `root`. Its modules refer to the embedded components, so
    /// they need no build.
    pub(super) fn load(root: &Path) -> Result<Self> {
        unpack(root)?;
        let dir = root.join(DIR);
        let project = project::load(&dir)?;
        let precompiled = |world: World, component: &[u8]| -> Result<Module> {
            let module = project.modules.iter().find(|module| module.world == Some(world));
            let module = module.with_context(|| format!("{DIR} has no {world}"))?;
            let path = root.join(format!("{world}.wasm"));
            fs::write(&path, component)
                .with_context(|| format!("cannot write {}", path.display()))?;
            Ok(Module { source: Source::Component(path), ..module.clone() })
        };
        let router = precompiled(World::Router, embedded::DEMO_ROUTER)?;
        let consumer = precompiled(World::Consumer, embedded::DEMO_CONSUMER)?;
        let input = project.input.as_ref().with_context(|| format!("{DIR} has no input"))?;
        let input = ProjectInput::new(input)?;
        Ok(Self { dir, router, consumer, input })
    }

    /// The consumer without the setting that fixes its bug.
    pub(super) fn consumer_with_bug(&self) -> Module {
        let mut module = self.consumer.clone();
        if let Some(config) = &mut module.deploy.config {
            config.retain(|(name, _)| name != FIX);
        }
        module
    }

    /// The consumer with [`RIGHT_TEAM`] in place of the example's team.
    pub(super) fn consumer_for_right_team(&self) -> Module {
        let mut module = self.consumer.clone();
        for (name, value) in module.deploy.config.iter_mut().flatten() {
            if name == "team" {
                *value = RIGHT_TEAM.into();
            }
        }
        module
    }

    /// Returns all records to produce, in order, with the edge cases in the middle.
    pub(super) async fn deliveries(&self) -> Result<Vec<Record>> {
        let originals = read(&self.input.file, self.input.mapping.clone()).await?;
        let mut all = Vec::with_capacity(originals.len() * (REPOSITORIES + REPOSITORIES / 6));
        for number in 0..REPOSITORIES {
            all.extend(originals.iter().map(|record| for_repository(record, number)));
            if number == REPOSITORIES / 2 {
                for file in EDGE_CASE_FILES {
                    let mapping = Mapping { format: LineFormat::Record, ..Mapping::default() };
                    all.extend(read(&self.dir.join(file), mapping).await?);
                }
            }
            // Repeat some deliveries of the previous repository.
            if let Some(previous) = number.checked_sub(1) {
                let repeated = originals.iter().skip(number % REPEAT_EVERY).step_by(REPEAT_EVERY);
                all.extend(repeated.map(|record| for_repository(record, previous)));
            }
        }
        Ok(all)
    }
}

/// Returns a directory in which the user can read the example after the demo. In a checkout, that is
/// the example itself. Elsewhere, the embedded sources are unpacked into the user's cache.
pub(super) fn sources_for_user() -> Result<PathBuf> {
    let here = std::env::current_dir().unwrap_or_default();
    for dir in here.ancestors().map(|root| root.join(DIR)) {
        if dir.join(logmill_build::project::FILE).is_file() {
            let is_in_root = dir == here.join(DIR);
            return Ok(if is_in_root { DIR.into() } else { dir });
        }
    }
    let root = logmill_build::cache_dir()?.join(versioned_dir_name());
    unpack(&root)?;
    Ok(root.join(DIR))
}

/// Returns the ID of a delivery, which a repeated one shares. It is empty if the record has none.
pub(super) fn delivery_id(record: &Record) -> String {
    record.header(DELIVERY).map_or_else(String::new, |id| String::from_utf8_lossy(id).into_owned())
}

async fn read(file: &Path, mapping: Mapping) -> Result<Vec<Record>> {
    let lines = Records::open(file, mapping)?.read_all().await;
    let lines = lines.context("cannot read the example's input")?;
    Ok(lines.into_iter().map(|line| line.record).collect())
}

/// Copies a delivery to another repository by suffixing its ID, key and repository name.
fn for_repository(record: &Record, number: usize) -> Record {
    let mut record = record.clone();
    for header in record.headers.iter_mut().filter(|header| header.name == DELIVERY) {
        header.value = [&header.value[..], format!("-{number:02}").as_bytes()].concat().into();
    }
    if let (Some(key), Some(value)) = (&record.key, &record.value) {
        let key = String::from_utf8_lossy(key);
        let value = String::from_utf8_lossy(value);
        let renamed = format!("{key}-{number:02}");
        let value = value.replace(&format!("\"{key}\""), &format!("\"{renamed}\""));
        record.key = Some(renamed.into());
        record.value = Some(value.into());
    }
    record
}

#[cfg(test)]
mod tests {
    use logmill_model::Header;

    use super::*;

    #[test]
    fn a_copy_differs_only_in_its_delivery_and_its_repository() {
        let record = |value: &str, key: &str, delivery: &str| Record {
            key: Some(key.to_owned().into()),
            value: Some(value.to_owned().into()),
            headers: vec![Header::new("event", "push"), Header::new(DELIVERY, delivery.to_owned())],
            ..Record::default()
        };
        let original = record(r#"{"a/b":1,"repository":{"full_name": "a/b"}}"#, "a/b", "d");
        let copy = for_repository(&original, 5);
        assert_eq!(delivery_id(&copy), "d-05");
        let expected = r#"{"a/b-05":1,"repository":{"full_name": "a/b-05"}}"#;
        assert_eq!(copy, record(expected, "a/b-05", "d-05"));
    }
}
