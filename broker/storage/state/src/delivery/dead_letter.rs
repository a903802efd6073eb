//! Builds dead letters.

use logmill_model::{
    DeadLetter, DeploymentName, Failure, ModuleDigest, Offset, Record, RecordSource, Timestamp,
    TopicName,
};

use crate::internal::{FailedAttempts, RecordWrite};

/// The deployment and source partition that a dead letter comes from.
#[derive(Debug, Clone, Copy)]
pub struct DeadLetterOrigin<'a> {
    pub deployment: &'a DeploymentName,
    pub version: u32,
    pub digest: Option<ModuleDigest>,
    pub topic: &'a TopicName,
    /// As [`DeadLetter::source_topic_id`].
    pub topic_id: Option<u64>,
    /// As [`DeadLetter::reset_ts`].
    pub reset_ts: Option<Timestamp>,
    pub partition: u32,
    pub dlq: &'a TopicName,
}

/// A record to be dead-lettered.
#[derive(Debug, Clone, Copy)]
pub struct FailedRecord<'a> {
    pub offset: Offset,
    pub append_ts: Option<Timestamp>,
    /// How many modules it has come through.
    pub hops: u8,
    /// As it was read: if it was redriven, this is its first dead letter.
    pub record: &'a Record,
    /// Whether it was read from its dead letter instead of the source.
    pub is_redriven: bool,
}

impl DeadLetterOrigin<'_> {
    /// Builds the dead letter. For a redriven record, it keeps the history of the first one.
    /// A dead letter that was read from the source is a record like any other: its provenance is
    /// replaced, since that decides who owns the new one and where a redrive parks it.
    pub fn dead_letter(
        &self,
        failed_record: FailedRecord<'_>,
        Failure { reason, detail, .. }: &Failure,
        failed: &FailedAttempts,
    ) -> RecordWrite {
        let Self { deployment, version, digest, topic, topic_id, reset_ts, partition, dlq } = *self;
        let FailedRecord { offset, append_ts, hops, record, is_redriven } = failed_record;
        let source = RecordSource { topic: topic.to_string(), partition, offset };
        let dead_letter = DeadLetter {
            attempts: failed.attempts,
            first_failed_ts: failed.first_failed_ts,
            last_failed_ts: failed.last_failed_ts,
            source_append_ts: append_ts,
            source_topic_id: topic_id,
            reset_ts,
            ..DeadLetter::new(*reason, detail, source, deployment.as_str(), version, digest)
        };
        let record = match is_redriven {
            true => dead_letter.attach_to(record),
            false => dead_letter.replace_in(record),
        };
        RecordWrite::new(dlq.clone(), record, hops.saturating_add(1))
    }
}
