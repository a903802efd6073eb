//! A proposed commit. Its internal records are decoded before it is queued, not by the sequencer.

use logmill_model::{Error, PartitionId, TopicId};

use crate::internal::KeyPage;
use crate::views::table::InternalRecords;
use crate::{Commit, Rejection, Revision, RevisionKey};

/// A commit with its decoded internal records.
#[derive(Debug)]
pub struct Proposal {
    pub(super) commit: Commit,
    /// The internal records of each append, with the index of the append.
    pub(super) internal: Vec<(usize, InternalRecords)>,
    pub(super) revisions: Vec<(RevisionKey, Revision)>,
    /// The pages of each append to `_claims`.
    pub(super) claims: Vec<(PartitionId, Vec<KeyPage>)>,
}

impl Proposal {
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
