//! Listing, redriving, purging and editing dead letters.
//!
//! A dead letter is *open* until it is redriven, which sends it back to its deployment, or purged,
//! which gives up on it.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use logmill_model::{DeploymentName, Offset};
use logmill_wire::{
    DeadLetterEdit, DeadLettersMarked, DeadLettersPage, ErrorCode, Mode, RepairImpact, Response,
    Upload, ops,
};

use super::{Admin, Control, unexpected_response};
use crate::Error;

/// The most attempts at a redrive or purge that conflicts with other such requests.
const CONFLICT_ATTEMPTS: usize = 100;
/// The delay between two attempts at a redrive or purge that conflicts with other such requests.
const CONFLICT_WAIT: Duration = Duration::from_millis(50);

/// Returns the request for a redrive without any option.
fn plain_redrive(name: DeploymentName, partition: u32, offsets: Vec<Offset>) -> ops::DlqRedrive {
    ops::DlqRedrive {
        name,
        partition,
        offsets,
        mode: Mode::default(),
        force: false,
        reason: None,
        accept: BTreeSet::new(),
        changed_calls: None,
    }
}

impl Admin {
    /// Lists a deployment's dead letters, without their records, in an offset range of one
    /// partition of its dead-letter topic. A page has at most `max` of them, and never more than
    /// 1,000. [`DeadLettersPage::next`] is the start of the next page.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment, its dead-letter topic or the partition does not
    /// exist, or if the deployment cannot have dead letters, such as a router or a queue that drops
    /// failed records.
    pub async fn dead_letters(
        &self,
        name: DeploymentName,
        partition: u32,
        range: Range<Offset>,
        max: u32,
    ) -> Result<DeadLettersPage, Error> {
        self.call(ops::DlqLs { name, partition, from: range.start, to: Some(range.end), max }).await
    }

    /// Sends open dead letters back to their deployment, as far as its lanes have room; at most 256
    /// per call. A `dry_run` only reports what would change. Dead letters whose records were processed again
    /// after a reset are purged instead, and counted in [`DeadLettersMarked::superseded`]. Probable
    /// duplicates are skipped; see [`redrive_accepting`](Self::redrive_accepting).
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment or the partition does not exist, if the disk is full,
    /// or as overloaded if other requests keep changing dead letters for 5 s.
    pub async fn redrive(
        &self,
        name: DeploymentName,
        partition: u32,
        offsets: Vec<Offset>,
        dry_run: bool,
    ) -> Result<DeadLettersMarked, Error> {
        let mode = if dry_run { Mode::DryRun } else { Mode::default() };
        self.mark_dead_letters(ops::DlqRedrive { mode, ..plain_redrive(name, partition, offsets) })
            .await
    }

    /// Like [`redrive`](Self::redrive), but accepts these impacts. A dead letter that is older than
    /// its module's idempotency window needs [`RepairImpact::ProbableDuplicates`], because it counts
    /// twice if its event was sent again.
    ///
    /// # Errors
    /// The same as for [`redrive`](Self::redrive).
    pub async fn redrive_accepting(
        &self,
        name: DeploymentName,
        partition: u32,
        offsets: Vec<Offset>,
        accept: BTreeSet<RepairImpact>,
    ) -> Result<DeadLettersMarked, Error> {
        self.mark_dead_letters(ops::DlqRedrive {
            accept,
            ..plain_redrive(name, partition, offsets)
        })
        .await
    }

    /// Purges open dead letters, at most 256 per call, so that they are no longer open. Their
    /// records stay in the dead-letter topic as long as their sources retain the originals.
    ///
    /// # Errors
    /// The same as for [`redrive`](Self::redrive).
    pub async fn purge_dead_letters(
        &self,
        name: DeploymentName,
        partition: u32,
        offsets: Vec<Offset>,
    ) -> Result<DeadLettersMarked, Error> {
        self.mark_dead_letters(ops::DlqPurge { name, partition, offsets }).await
    }

    /// Runs an [`ops::DlqRedrive`] or [`ops::DlqPurge`], which have more options than the other
    /// methods. Repeats it for about 5 s while it conflicts with another such request.
    ///
    /// # Errors
    /// The same as for [`redrive`](Self::redrive).
    pub async fn mark_dead_letters(
        &self,
        operation: impl Control<Response = DeadLettersMarked> + Clone,
    ) -> Result<DeadLettersMarked, Error> {
        for _ in 1..CONFLICT_ATTEMPTS {
            match self.call(operation.clone()).await {
                Err(error)
                    if error.is_retryable() && error.code() == Some(ErrorCode::Overloaded) =>
                {
                    self.client.sleep_unless_closed(CONFLICT_WAIT).await?;
                }
                result => return result,
            }
        }
        self.call(operation).await
    }

    /// Replaces an open dead letter with a copy that has another value. Returns the offset of the
    /// copy, in the same partition.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment or the partition does not exist, if there is no open
    /// dead letter at the offset, or if the record is too large.
    pub async fn edit_dead_letter(
        &self,
        edit: DeadLetterEdit,
        value: Bytes,
    ) -> Result<Offset, Error> {
        let upload = Upload { length: value.len() as u64, edit: Some(edit), schedule: None };
        let response = self.send(upload, value).await?;
        let Response::Edited(offset) = response else { return Err(unexpected_response()) };
        Ok(offset)
    }
}
