//! A commit that is ready for the sequencer. The proposer decodes its records for internal topics
//! beforehand, so that this work is not done under the sequencer's lock.

use logmill_model::{Error, PartitionId, TopicId};

use crate::internal::KeyPage;
use crate::views::table::InternalRecords;
use crate::{Commit, Rejection, Revision, RevisionKey};

/// A commit, together with the decoded records of its appends to internal topics.
#[derive(Debug)]
pub struct Proposal {
    pub(super) commit: Commit,
    /// The decoded records of each append to an internal topic that has a view, with the index of
    /// the append.
    pub(super) internal: Vec<(usize, InternalRecords)>,
    /// The revisions that the internal records will have if the commit is accepted. Preconditions
    /// of later commits are checked against them.
    pub(super) revisions: Vec<(RevisionKey, Revision)>,
    /// The idempotency keys that consumers claim in this commit: the partition and decoded records
    /// of each append to `_claims`.
    pub(super) claims: Vec<(PartitionId, Vec<KeyPage>)>,
}

impl Proposal {
    /// Decodes the internal records of a commit.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if an internal record cannot be decoded.
    pub fn new(commit: Commit) -> Result<Self, Rejection> {
        let mut internal = Vec::new();
        let mut revisions = Vec::new();
        let mut claims = Vec::new();
        for (index, append) in commit.appends.iter().enumerate() {
            let partition = append.partition;
            if partition.topic == TopicId::CLAIMS {
                let invalid =
                    |error: Error| Rejection::Invalid { partition, what: error.to_string() };
                claims.push((partition, KeyPage::decode_batch(&append.batch).map_err(invalid)?));
            }
            if let Some(records) = InternalRecords::decode(append)? {
                revisions.extend(records.revisions());
                internal.push((index, records));
            }
        }
        Ok(Self { commit, internal, revisions, claims })
    }
}
