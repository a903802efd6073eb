//! Listing, redriving, purging and editing dead letters.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use logmill_model::{DeploymentName, Offset};
use logmill_wire::{
    DeadLetterEdit, DeadLettersMarked, DeadLettersPage, ErrorCode, Mode, Response, Upload, ops,
};

use super::{Admin, Control, unexpected_response};
use crate::Error;

/// The attempts of a change that conflicts with others, and the delay between them.
const CONFLICT_ATTEMPTS: usize = 100;
const CONFLICT_WAIT: Duration = Duration::from_millis(50);

impl Admin {
    /// Lists a deployment's dead letters in a range of one partition of its dead-letter topic,
    /// without the records: at most `max`, up to 1000. [`DeadLettersPage::next`] is the start of
    /// the next page.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment, unknown topic, unknown partition; bad request if the
    /// deployment is not a consumer.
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
    /// after a reset are purged instead, and counted in [`DeadLettersMarked::superseded`].
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment, unknown partition, disk full; overloaded if other
    /// requests keep changing dead letters for 5 s.
    pub async fn redrive(
        &self,
        name: DeploymentName,
        partition: u32,
        offsets: Vec<Offset>,
        dry_run: bool,
    ) -> Result<DeadLettersMarked, Error> {
        let mode = if dry_run { Mode::DryRun } else { Mode::default() };
        self.mark_dead_letters(ops::DlqRedrive {
            name,
            partition,
            offsets,
            mode,
            force: false,
            reason: None,
            accept: Default::default(),
            changed_calls: None,
        })
        .await
    }

    /// Purges open dead letters, at most 256 per call. The records stay in their topic.
    ///
    /// # Errors
    /// As [`redrive`](Self::redrive).
    pub async fn purge_dead_letters(
        &self,
        name: DeploymentName,
        partition: u32,
        offsets: Vec<Offset>,
    ) -> Result<DeadLettersMarked, Error> {
        self.mark_dead_letters(ops::DlqPurge { name, partition, offsets }).await
    }

    /// Runs a redrive or purge with all its options, and repeats it while it conflicts with another.
    ///
    /// # Errors
    /// As [`redrive`](Self::redrive).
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
                done => return done,
            }
        }
        self.call(operation).await
    }

    /// Replaces an open dead letter with a copy that has another value. Returns the offset of the
    /// copy, in the same partition.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment, unknown partition; bad request if there is no open
    /// dead letter at the offset; record too large.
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
