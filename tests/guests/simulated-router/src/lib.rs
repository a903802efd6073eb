//! The router of the simulation (`tests/guarantees/simulation.rs`).
//!
//! Each record has one output: its key and idempotency key, and its value after the config `tag`.

use logmill_module::prelude::*;

const KEY: &str = "idempotency-key";

struct Tagging {
    tag: String,
}

impl Router for Tagging {
    fn init(config: &Config) -> Result<Self> {
        Ok(Self { tag: config.require("tag")?.to_owned() })
    }

    fn route(&mut self, message: Message) -> Result<Vec<Output>> {
        let value = format!("{}:{}", self.tag, message.text()?);
        let output = Output { key: message.key.clone(), ..Output::new() }.value(value);
        Ok(vec![match message.header(KEY) {
            Some(key) => output.header(KEY, key),
            None => output,
        }])
    }
}

logmill_module::router!(Tagging);
