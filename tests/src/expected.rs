//! The expected and actual outputs of an example.

use std::collections::HashMap;
use std::path::Path;

use serde::Deserialize;

use crate::{Broker, read_all};

/// The expected results of all lines of an input.
#[derive(Debug, Default)]
pub struct Expected {
    /// How often each output is expected.
    pub outputs: HashMap<Output, usize>,
    verdicts: HashMap<String, u64>,
}

/// A line of the file.
#[derive(Deserialize)]
struct Line {
    line: usize,
    attempts: Vec<Attempt>,
    outputs: Vec<Output>,
}

#[derive(Deserialize)]
struct Attempt {
    verdict: String,
}

/// A record that a module has written.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Deserialize)]
pub struct Output {
    topic: String,
    key: Option<String>,
    value: Option<String>,
    headers: Vec<(String, String)>,
}

impl Expected {
    /// Reads the file of an example.
    #[must_use]
    pub fn read(path: &Path) -> Self {
        let mut expected = Self::default();
        let mut last = 0;
        for text in std::fs::read_to_string(path).unwrap().lines() {
            let Line { line, attempts, outputs } = serde_json::from_str(text).unwrap();
            assert!(line > last, "lines are in order");
            last = line;
            for output in outputs {
                *expected.outputs.entry(output).or_default() += 1;
            }
            for Attempt { verdict } in attempts {
                *expected.verdicts.entry(verdict).or_default() += 1;
            }
        }
        assert!(!expected.outputs.is_empty());
        expected
    }

    /// The number of attempts with this verdict.
    #[must_use]
    pub fn count(&self, verdict: &str) -> u64 {
        self.verdicts.get(verdict).copied().unwrap_or(0)
    }
}

/// All records in the output topics of a deployment.
pub async fn outputs(broker: &Broker, deployment: &str) -> HashMap<Output, usize> {
    let client = broker.client().await;
    let described = broker.describe(deployment).await;
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let mut found = HashMap::new();
    for grant in described.settings.out {
        let topic = grant.topic.to_string();
        for read in read_all(&client, &topic).await {
            let headers = read.record.headers.iter();
            let output = Output {
                topic: topic.clone(),
                key: read.record.key.as_deref().map(text),
                value: read.record.value.as_deref().map(text),
                headers: headers.map(|header| (header.name.clone(), text(&header.value))).collect(),
            };
            *found.entry(output).or_default() += 1;
        }
    }
    found
}
