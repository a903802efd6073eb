//! Builds *dead letters*: the copies of failed records that go to a dead-letter topic, with headers
//! that describe their origin and their failure.
//!
//! An operator can *redrive* a dead letter, so that its deployment tries the record again.

use logmill_model::{
    DeadLetter, DeploymentName, Failure, Lineage, ModuleDigest, Offset, Record, RecordSource,
    Timestamp, TopicName,
};

use crate::internal::{FailedAttempts, RecordWrite};

/// The deployment and source partition that a dead letter comes from.
#[derive(Debug, Clone, Copy)]
pub struct DeadLetterOrigin<'a> {
    pub deployment: &'a DeploymentName,
    /// The number of the deployment's version that failed on the record.
    pub version: u32,
    /// The digest of that version's module; `None` if the deployment has no module, as with a
    /// queue.
    pub digest: Option<ModuleDigest>,
    /// The source topic.
    pub topic: &'a TopicName,
    /// The ID of the source topic, which tells it apart from a later topic of the same name. See
    /// [`DeadLetter::source_topic_id`].
    pub topic_id: Option<u64>,
    /// When an operator last reset the lane's cursor, if ever. See [`DeadLetter::reset_ts`].
    pub reset_ts: Option<Timestamp>,
    /// The number of the source partition.
    pub partition: u32,
    /// The dead-letter topic to write to.
    pub dlq: &'a TopicName,
}

/// A record to be dead-lettered.
#[derive(Debug, Clone, Copy)]
pub struct FailedRecord<'a> {
    /// The record's offset in its source partition.
    pub offset: Offset,
    /// When the record was appended to its source partition, if that is known.
    pub append_ts: Option<Timestamp>,
    /// How many hops the record has taken, through modules, bindings or dead-lettering.
    pub hops: u8,
    pub lineage: Option<Lineage>,
    /// The record as it was read. If it was redriven, this is its previous dead letter.
    pub record: &'a Record,
    /// Whether the record was read from its dead letter instead of its source partition.
    pub is_redriven: bool,
}

impl DeadLetterOrigin<'_> {
    /// Builds the dead letter for a failed record. For a redriven record, it keeps the history of
    /// the earlier failures.
    ///
    /// A record in the source partition may itself be another deployment's dead letter. It is
    /// treated like any other record: its origin headers are replaced, since they decide which
    /// deployment owns the new dead letter, and where a redrive parks it.
    pub fn dead_letter(
        &self,
        failed_record: FailedRecord<'_>,
        Failure { reason, detail, .. }: &Failure,
        failed: &FailedAttempts,
    ) -> RecordWrite {
        let Self { deployment, version, digest, topic, topic_id, reset_ts, partition, dlq } = *self;
        let FailedRecord { offset, append_ts, hops, lineage, record, is_redriven } = failed_record;
        let source = RecordSource { topic: topic.to_string(), partition, offset };
        let dead_letter = DeadLetter {
            attempts: failed.attempts,
            first_failed_ts: failed.first_failed_ts,
            last_failed_ts: failed.last_failed_ts,
            source_append_ts: append_ts,
            source_topic_id: topic_id,
            reset_ts,
            lineage,
            ..DeadLetter::new(*reason, detail, source, deployment.as_str(), version, digest)
        };
        let record = if is_redriven {
            dead_letter.attach_to(record)
        } else {
            dead_letter.replace_in(record)
        };
        RecordWrite::new(dlq.clone(), record, hops.saturating_add(1))
    }
}
