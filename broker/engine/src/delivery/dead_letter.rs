//! Builds dead letters.

use logmill_model::internal::FailedAttempts;
use logmill_model::{
    DeadLetter, DeploymentName, ModuleDigest, Offset, Record, RecordSource, Timestamp, TopicName,
};
use logmill_wasm::Failure;

use crate::modules::outputs::RecordWrite;

/// The deployment and source partition that a dead letter comes from.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeadLetterOrigin<'a> {
    pub(crate) deployment: &'a DeploymentName,
    pub(crate) version: u32,
    pub(crate) digest: ModuleDigest,
    pub(crate) topic: &'a TopicName,
    pub(crate) partition: u32,
    pub(crate) dlq: &'a TopicName,
}

/// A record to be dead-lettered.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedRecord<'a> {
    pub(crate) offset: Offset,
    pub(crate) append_ts: Option<Timestamp>,
    /// How many modules it has come through.
    pub(crate) hops: u8,
    /// As it was read: if it was redriven, this is its first dead letter.
    pub(crate) record: &'a Record,
}

impl DeadLetterOrigin<'_> {
    /// Builds the dead letter. For a redriven record, it keeps the history of the first one.
    pub(crate) fn dead_letter(
        &self,
        failed_record: FailedRecord<'_>,
        Failure { reason, detail, .. }: &Failure,
        failed: &FailedAttempts,
    ) -> RecordWrite {
        let Self { deployment, version, digest, topic, partition, dlq } = *self;
        let FailedRecord { offset, append_ts, hops, record } = failed_record;
        let source = RecordSource { topic: topic.to_string(), partition, offset };
        let dead_letter = DeadLetter {
            attempts: failed.attempts,
            first_failed_ts: failed.first_failed_ts,
            last_failed_ts: failed.last_failed_ts,
            source_append_ts: append_ts,
            ..DeadLetter::new(*reason, detail, source, deployment.as_str(), version, digest)
        };
        let record = dead_letter.attach_to(record);
        RecordWrite { topic: dlq.clone(), record, hops: hops.saturating_add(1), deliver_at: None }
    }
}
