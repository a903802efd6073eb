//! The consumer for `logmill bench module`, built both as a module and into the command.

use logmill_module::prelude::*;
use serde::Deserialize;

/// The benchmark consumer.
pub(crate) struct Bench(Task);

#[derive(Clone, Copy)]
enum Task {
    /// Copies the record to the output.
    Copy,
    /// Copies the record and sets a state key.
    Remember,
    /// Parses the JSON value and outputs some of its fields.
    Parse,
}

#[derive(Deserialize)]
struct Event<'a> {
    id: &'a str,
    action: &'a str,
    repository: Repository,
}

#[derive(Deserialize)]
struct Repository {
    id: u64,
}

impl Consumer for Bench {
    fn init(config: &Config) -> Result<Self> {
        Ok(Self(match config.require("task")? {
            "copy" => Task::Copy,
            "remember" => Task::Remember,
            "parse" => Task::Parse,
            other => return Err(Error::new(format!("unknown task {other}"))),
        }))
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        let output = match self.0 {
            Task::Copy => Output { key: message.key, value: message.value, ..Output::new() },
            Task::Remember => {
                state::set("last", message.offset.unwrap_or_default().to_le_bytes());
                Output { key: message.key, value: message.value, ..Output::new() }
            }
            Task::Parse => {
                let event: Event<'_> = serde_json::from_slice(message.value_bytes()?)?;
                let summary = format!("{} {} {}", event.repository.id, event.action, event.id);
                Output { key: message.key, ..Output::new().value(summary) }
            }
        };
        Ok(Verdict::done([output]))
    }
}

logmill_module::consumer!(Bench);
