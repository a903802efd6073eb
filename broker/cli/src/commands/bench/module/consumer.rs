//! The benchmarked consumer, `templates/bench.rs`, built both as a module and as native code.

use anyhow::Context as _;
use logmill_model::{Message, Output, Verdict};
use logmill_module::{Config, Consumer as _};
use serde::Serialize;

use super::super::payload::JSON_BYTES_MIN;
use crate::commands::module::new::write_rust_project;
use crate::{Result, project};

#[path = "../../../../templates/bench.rs"]
mod bench;

const SOURCE: &str = include_str!("../../../../templates/bench.rs");
const DEPENDENCIES: &str =
    "serde = { version = \"1\", features = [\"derive\"] }\nserde_json = \"1\"\n";

/// The work that the benchmarked consumer performs for each record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Task {
    /// Copies the record to the output.
    Copy,
    /// Copies the record and sets a state key.
    Remember,
    /// Parses the JSON value and outputs some of its fields.
    Parse,
}

impl Task {
    /// Returns the tasks that apply to values of `size` bytes.
    pub(super) fn for_size(size: usize) -> impl Iterator<Item = Self> {
        let all = [Self::Copy, Self::Remember, Self::Parse];
        all.into_iter().filter(move |task| *task != Self::Parse || size >= JSON_BYTES_MIN)
    }

    /// Whether the task can run as native code, which has no module state.
    pub(super) fn is_native(self) -> bool {
        self != Self::Remember
    }

    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Copy => "copy",
            Self::Remember => "remember",
            Self::Parse => "parse",
        }
    }

    /// Returns the module configuration that selects this task.
    pub(super) fn config(self) -> Vec<(String, String)> {
        vec![("task".to_owned(), self.as_str().to_owned())]
    }
}

/// Builds the consumer as a WebAssembly component in a temporary directory, and returns its bytes.
pub(super) async fn build() -> Result<Vec<u8>> {
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    write_rust_project(dir.path(), "bench", SOURCE, DEPENDENCIES)?;
    let project = project::load(dir.path())?;
    Ok(project::component(&project.modules[0]).await?.content)
}

/// Handles a record with the consumer's native code. Keys and values are copied, as they are
/// between the broker and a module. Returns `None` unless the consumer succeeds.
pub(super) fn handle(task: Task, message: &Message) -> Option<Verdict> {
    let config: Config = task.config().into_iter().collect();
    let mut consumer = bench::Bench::init(&config).ok()?;
    let record = &message.record;
    let message = logmill_module::Message {
        topic: message.topic.to_string(),
        partition: message.partition,
        offset: message.offset.map(|offset| offset.0),
        key: record.key.as_deref().map(Into::into),
        value: record.value.as_deref().map(Into::into),
        headers: Vec::new(),
        create_time_ms: record.create_ts.0,
        append_time_ms: message.append_ts.map(|time| time.0),
        attempt: message.attempt,
        is_last_attempt: false,
        first_failed_time_ms: None,
    };
    let logmill_module::Verdict::Done(outputs) = consumer.handle(message).ok()? else {
        return None;
    };
    let output = |output: logmill_module::Output| Output {
        topic: output.topic,
        key: output.key.map(Into::into),
        value: output.value.map(Into::into),
        ..Output::default()
    };
    Some(Verdict::Done(outputs.into_iter().map(output).collect()))
}
