//! Creates and reads records.

use futures_util::future::BoxFuture;
use logmill_client::{Client, ConsumedRecord, Record, SubscribeOptions};

use crate::{Connector, within};

/// Creates a record.
#[must_use]
pub fn record(key: &str, value: impl Into<Vec<u8>>) -> Record {
    Record {
        key: Some(key.to_owned().into()),
        value: Some(value.into().into()),
        ..Record::default()
    }
}

/// The value as text.
#[must_use]
pub fn text(record: &Record) -> &str {
    std::str::from_utf8(record.value.as_ref().expect("a value")).unwrap()
}

/// All records of a topic, by partition and offset.
pub fn read_all<'a>(client: &'a Client, topic: &'a str) -> BoxFuture<'a, Vec<ConsumedRecord>> {
    Box::pin(async move {
        let options = SubscribeOptions::new(topic.parse().unwrap()).until_end();
        let reading = async {
            let mut subscriber = client.subscribe(options).await.unwrap();
            let mut records = Vec::new();
            while let Some(record) = subscriber.next().await {
                records.push(record.unwrap());
            }
            records
        };
        let mut records = within("all records of the topic", reading).await;
        records.sort_by_key(|record| (record.partition, record.offset));
        records
    })
}

impl Connector {
    /// Produces a record for each value.
    pub async fn produce(&self, topic: &str, values: &[impl AsRef<str>]) {
        let lines: String = values.iter().map(|value| format!("{}\n", value.as_ref())).collect();
        let args = ["produce", topic, "--file", "-", "--format", "lines"];
        self.logmill_with_stdin(&args, lines.as_bytes()).await.ok();
    }

    /// The values of all records of a topic, by partition and offset.
    pub async fn values(&self, topic: &str) -> Vec<String> {
        let records = read_all(&self.client().await, topic).await;
        records.iter().map(|consumed| text(&consumed.record).to_owned()).collect()
    }
}
