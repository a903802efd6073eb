//! One atomic commit that is made of the commits of several writers.
//!
//! A client's transaction may append to topics, acknowledge records of queues and discard records. Each of those has
//! its own writer, and a queue's cursor may be changed only by its lane. So each writer builds its commit as usual,
//! but hands it over as a [`CommitPart`] instead of proposing it. It gets the outcome through an ordinary
//! [`CommitHandle`], in which the appends are numbered as in its own commit.
//!
//! **Either all parts are committed or none is**, and each writer learns which, even if the request is canceled.

use std::ops::Range;

use logmill_model::limits::COMMIT_BYTES_MAX;
use logmill_model::{CommitClass, DuplicateRecord};
use tokio::sync::oneshot;

use super::handle::OutcomeSender;
use super::{CommitHandle, Sequencer};
use crate::{Commit, Committed, Error, Outcome, Rejection, TransactionError};

/// One writer's share of a [`JointCommit`]. If it is dropped instead, its commit is rejected as
/// [late](Rejection::Late). Its appends must not have a registered producer.
#[derive(Debug)]
pub struct CommitPart {
    commit: Commit,
    /// None once it is proposed.
    outcome: Option<OutcomeSender>,
    sequenced: Option<oneshot::Sender<()>>,
}

impl CommitPart {
    /// Wraps a commit, and returns the handle for its outcome.
    pub fn new(commit: Commit) -> (Self, CommitHandle) {
        let (outcome, handle) = CommitHandle::new();
        (Self { commit, outcome: Some(outcome), sequenced: None }, handle)
    }

    /// Resolves when the part has its place in the log, so that its writer can propose a commit that
    /// depends on it. Fails if the part is rejected.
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

/// The parts that have been collected so far, all for one shard.
#[derive(Debug, Default)]
pub struct JointCommit {
    parts: Vec<CommitPart>,
    /// The total size of the batches in `parts`.
    batch_bytes: usize,
}

impl JointCommit {
    /// Adds a part. Its preconditions are checked against the state before all parts.
    pub fn add(&mut self, part: CommitPart) {
        self.batch_bytes += part.commit.batch_bytes();
        self.parts.push(part);
    }

    /// Checks that the batches so far could fit one commit. Routers and bindings can make a small request
    /// arbitrarily large, so its writer must stop adding parts long before the sequencer would reject them.
    ///
    /// # Errors
    /// [`Rejection::TooLarge`].
    pub fn check_size(&self) -> Result<(), Rejection> {
        if self.batch_bytes > COMMIT_BYTES_MAX {
            return Err(Rejection::TooLarge { bytes: self.batch_bytes, max: COMMIT_BYTES_MAX });
        }
        Ok(())
    }

    /// Whether it has no part.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Proposes all parts as one commit.
    ///
    /// # Errors
    /// [`Error::ShuttingDown`]; [`TransactionError::Unsupported`] if one of several parts has deferred copies.
    pub async fn propose(mut self, sequencer: &Sequencer) -> Result<CommitHandle, Error> {
        let (commit, shares) = self.concatenate();
        // A commit has room for one plan of deferred copies.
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
        logmill_log::spawn_logged("joint commit", async move {
            let outcome = proposed.await;
            for (writer, share) in writers {
                let _ = writer.send(outcome_of(&outcome, &share));
            }
            let _ = whole.send(outcome);
        });
        Ok(handle)
    }

    /// Takes the commits of the parts. Returns them as one, and the indexes of each part's appends in it.
    fn concatenate(&mut self) -> (Commit, Vec<Range<usize>>) {
        let mut joint = Commit { class: CommitClass::Progress, ..Commit::default() };
        let mut shares = Vec::new();
        for part in &mut self.parts {
            let Commit { mut appends, preconditions, class } = std::mem::take(&mut part.commit);
            let first = joint.appends.len();
            for derived in appends.iter_mut().filter_map(|append| append.sources.as_mut()) {
                for (_, source) in &mut derived.sources {
                    source.append += first;
                }
            }
            shares.push(first..first + appends.len());
            joint.appends.extend(appends);
            joint.preconditions.extend(preconditions);
            if class == CommitClass::Produce {
                joint.class = class;
            }
        }
        (joint, shares)
    }
}

/// The outcome for the part that has these appends.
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
