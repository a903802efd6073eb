//! Combines the commits of several writers into one atomic commit.
//!
//! A client's transaction may append to topics, acknowledge records of
//! queues and discard records. Each of those has its own writer, and a queue's cursor may be
//! changed only by its lane. So each writer builds its commit as usual, but hands it over as a
//! [`CommitPart`] instead of proposing it. It gets the outcome through an ordinary
//! [`CommitHandle`], in which the appends are numbered as in its own commit.
//!
//! **Either all parts are committed or none is**, and each writer learns which, even if the request
//! is canceled.

use std::ops::Range;

use logmill_model::limits::COMMIT_BYTES_MAX;
use logmill_model::{CommitClass, DuplicateRecord};
use tokio::sync::oneshot;

use super::handle::OutcomeSender;
use super::{CommitHandle, Sequencer};
use crate::{Commit, Committed, Error, Outcome, Rejection, TransactionError};

/// One writer's commit, as a part of a [`JointCommit`]. If the part is dropped before it is
/// proposed, its commit is rejected as [late](Rejection::Late). Its appends must not come from an
/// idempotent producer.
#[derive(Debug)]
pub struct CommitPart {
    commit: Commit,
    /// Sends the outcome to the part's writer; `None` once the joint commit is proposed.
    outcome: Option<OutcomeSender>,
    /// Notifies the writer when the part is sequenced, if the writer has [asked](Self::sequenced)
    /// for that.
    sequenced: Option<oneshot::Sender<()>>,
}

impl CommitPart {
    /// Wraps a commit, and returns the handle for its outcome.
    pub fn new(commit: Commit) -> (Self, CommitHandle) {
        let (outcome, handle) = CommitHandle::new();
        (Self { commit, outcome: Some(outcome), sequenced: None }, handle)
    }

    /// Returns a channel that resolves when the part is sequenced, so that its writer can propose a
    /// commit that depends on it. The channel closes without a value if the part is rejected.
    pub fn sequenced(&mut self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.sequenced = Some(sender);
        receiver
    }
}

impl Drop for CommitPart {
    fn drop(&mut self) {
        if let Some(outcome) = self.outcome.take() {
            // Fails only if the writer has stopped.
            let _ = outcome.send(Outcome::Rejected(Rejection::Late));
        }
    }
}

/// Collects the commits of several writers in one shard, to propose them as one atomic commit.
#[derive(Debug, Default)]
pub struct JointCommit {
    parts: Vec<CommitPart>,
    /// The total size of the batches in `parts`, in bytes.
    batch_bytes: usize,
}

impl JointCommit {
    /// Adds a part. Its preconditions are checked against the state before all parts.
    pub fn add(&mut self, part: CommitPart) {
        self.batch_bytes += part.commit.batch_bytes();
        self.parts.push(part);
    }

    /// Checks that the batches of the parts so far could fit one commit. Routers and bindings can
    /// make a small request arbitrarily large, so the caller must stop adding parts long before the
    /// sequencer would reject them.
    ///
    /// # Errors
    /// [`Rejection::TooLarge`] if they cannot fit.
    pub fn check_size(&self) -> Result<(), Rejection> {
        if self.batch_bytes > COMMIT_BYTES_MAX {
            return Err(Rejection::TooLarge { bytes: self.batch_bytes, max: COMMIT_BYTES_MAX });
        }
        Ok(())
    }

    /// Whether no part has been added.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Proposes all parts as one commit, and returns the handle for the outcome of the whole. The
    /// writer of each part gets its own outcome as well.
    ///
    /// # Errors
    /// [`Error::ShuttingDown`]; [`TransactionError::Unsupported`] if one of several parts has
    /// deferred copies.
    pub async fn propose(mut self, sequencer: &Sequencer) -> Result<CommitHandle, Error> {
        let (commit, shares) = self.concatenate();
        // A commit has room for only one plan of deferred copies.
        let has_deferred = commit.appends.iter().any(|append| append.deferred.is_some());
        if has_deferred && self.parts.len() > 1 {
            let feature = "have more copies than fit one commit";
            return Err(TransactionError::Unsupported(feature).into());
        }
        let proposed = sequencer.propose(commit).await?;

        // Below, a send fails only if its receiver has stopped waiting.
        let (whole, handle) = CommitHandle::new();
        let mut writers = Vec::new();
        for (part, share) in self.parts.iter_mut().zip(shares) {
            writers.extend(part.outcome.take().map(|writer| (writer, share)));
            if let Some(sequenced) = part.sequenced.take()
                && !proposed.is_rejected()
            {
                let _ = sequenced.send(());
            }
        }
        logmill_task::spawn_expendable("joint commit", async move {
            let outcome = proposed.await;
            for (writer, share) in writers {
                let _ = writer.send(outcome_of(&outcome, &share));
            }
            let _ = whole.send(outcome);
        });
        Ok(handle)
    }

    /// Moves the commits out of the parts, and joins them. Returns the joint commit, and for each
    /// part the range of indices that its appends have in it.
    fn concatenate(&mut self) -> (Commit, Vec<Range<usize>>) {
        let mut joint = Commit { class: CommitClass::Progress, ..Commit::default() };
        let mut shares = Vec::new();
        for part in &mut self.parts {
            let Commit { mut appends, preconditions, class } = std::mem::take(&mut part.commit);
            let first = joint.appends.len();
            // Sources refer to appends by index, and those have shifted.
            for derived in appends.iter_mut().filter_map(|append| append.sources.as_mut()) {
                for (_, source) in &mut derived.sources {
                    source.append += first;
                }
            }
            shares.push(first..first + appends.len());
            joint.appends.extend(appends);
            joint.preconditions.extend(preconditions);
            // A nearly full disk must reject the whole commit if it would reject a part.
            if class == CommitClass::Produce {
                joint.class = class;
            }
        }
        (joint, shares)
    }
}

/// Returns the outcome of a joint commit as the writer of one part sees it: with only the appends
/// whose indices are in `share`, renumbered from 0.
fn outcome_of(whole: &Outcome, share: &Range<usize>) -> Outcome {
    let renumber = |append: usize| share.contains(&append).then(|| append - share.start);
    let own_duplicates = |all: &[(usize, DuplicateRecord)]| {
        all.iter().filter_map(|(append, record)| Some((renumber(*append)?, *record))).collect()
    };
    match whole {
        Outcome::Committed(committed) => {
            let overflowed = committed.overflowed.iter().copied().filter_map(|mut overflowed| {
                overflowed.append = renumber(overflowed.append)?;
                Some(overflowed)
            });
            Outcome::Committed(Committed {
                base_offsets: committed.base_offsets[share.clone()].to_vec(),
                duplicates: own_duplicates(&committed.duplicates),
                omitted: committed.omitted.iter().copied().filter_map(renumber).collect(),
                overflowed: overflowed.collect(),
                ..*committed
            })
        }
        Outcome::Rejected(Rejection::DuplicateKeys { csn, time, ends, duplicates }) => {
            Outcome::Rejected(Rejection::DuplicateKeys {
                csn: *csn,
                time: *time,
                ends: ends[share.clone()].to_vec(),
                duplicates: own_duplicates(duplicates),
            })
        }
        other => other.clone(),
    }
}
