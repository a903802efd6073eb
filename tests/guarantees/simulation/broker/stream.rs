//! Reads the durable history of the stream module: its topics and its entries.

use std::sync::Arc;
use std::time::Instant;

use logmill_model::{Envelope, Record, ShardId};
use logmill_service::Fault;
use logmill_tests::{DEADLINE, pause};
use logmill_wire::{BrokerStatus, StateLane, StateRequest};

use super::Broker;
use crate::model::stream::{Entry, History, Log, Logged, NAME, TOPIC_NAMES, text};

fn logged(record: Record, envelope: &Envelope) -> Logged {
    Logged { record, append_ms: envelope.append_ts.0, csn: envelope.csn.0 }
}

impl Broker {
    /// Reads the entries, and the partitions that have grown since `known`.
    pub(super) async fn history(
        &self,
        shards: &[ShardId],
        status: &BrokerStatus,
        known: Option<&History>,
    ) -> Result<History, Fault> {
        let mut history = History::default();
        for topic in &status.topics {
            let Some(name) = TOPIC_NAMES.into_iter().find(|name| *name == topic.name.as_str())
            else {
                continue;
            };
            for described in &topic.partitions {
                let (partition, end) = (described.partition, described.end.0);
                let log = match known.and_then(|known| known.logs.get(&(name, partition))) {
                    Some(log) if log.end == end => Arc::clone(log),
                    _ => {
                        let offsets = described.start.0..end;
                        let records = self.records(&topic.name, partition, offsets, logged).await?;
                        Arc::new(Log { end, records })
                    }
                };
                history.logs.insert((name, partition), log);
            }
        }
        for shard in shards {
            self.add_entries(*shard, &mut history).await?;
        }
        Ok(history)
    }

    async fn add_entries(&self, shard: ShardId, history: &mut History) -> Result<(), Fault> {
        let engine = &self.shard(shard).engine;
        let began = Instant::now();
        let mut request = StateRequest::new(NAME.parse().unwrap());
        loop {
            let page = match engine.reports().read_state(&request).await.map_err(Fault::from) {
                // The cache is being rebuilt.
                Err(fault) if fault.code.is_retryable() && began.elapsed() < DEADLINE => {
                    pause(began.elapsed() / 8).await;
                    continue;
                }
                page => page?,
            };
            for found in page.values {
                let StateLane::Stream { lane } = found.lane else {
                    unreachable!("it is a stream module")
                };
                let entry = Entry { value: text(&found.value), due: found.due };
                let entries = history.state.entry((text(&found.key), lane)).or_default();
                entries.insert(found.name.unwrap_or_default(), entry);
            }
            request.after = page.next;
            if request.after.is_none() {
                return Ok(());
            }
        }
    }
}
