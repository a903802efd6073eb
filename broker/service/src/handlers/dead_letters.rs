//! The operations on dead letters: the records that a deployment has failed to process, and has
//! moved to its dead-letter topic.

use bytes::Bytes;
use logmill_engine::RedriveOptions;
use logmill_model::Offset;
use logmill_wire::{DeadLetterEdit, Mode, ops};
use serde_json::json;

use super::{Result, parameters};
use crate::context::Context;
use crate::operation::{Cost, Handler};
use crate::permission::Permission;

impl Handler for ops::DlqLs {
    const COST: Cost = Cost::Slow;

    fn permission(&self) -> Permission<'_> {
        Permission::DeadLetters(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let offsets = self.from..self.to.unwrap_or(Offset(u64::MAX));
        cx.engine().dead_letters().list(&self.name, self.partition, offsets, self.max).await
    }
}

impl Handler for ops::DlqRedrive {
    fn permission(&self) -> Permission<'_> {
        Permission::DeadLetters(&self.name)
    }

    fn detail(&self) -> String {
        parameters([json!(self)])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let Self { name, partition, offsets, mode, force, reason, accept, changed_calls } = self;
        let options = RedriveOptions {
            dry_run: mode == Mode::DryRun,
            force,
            reason,
            accepted: accept,
            changed_calls,
        };
        cx.engine().dead_letters().redrive(&name, partition, &offsets, &options).await
    }
}

impl Handler for ops::DlqPurge {
    fn permission(&self) -> Permission<'_> {
        Permission::DeadLetters(&self.name)
    }

    fn detail(&self) -> String {
        parameters([json!(self)])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().dead_letters().purge(&self.name, self.partition, &self.offsets).await
    }
}

/// The operation that replaces a dead letter with a copy that has another value. It returns the
/// copy's offset.
#[derive(Debug, Clone)]
pub struct DlqEdit {
    /// Identifies the dead letter to replace.
    pub edit: DeadLetterEdit,
    /// The new value.
    pub value: Bytes,
}
operation!("dlq.edit" DlqEdit -> Offset, Admin);

impl Handler for DlqEdit {
    fn permission(&self) -> Permission<'_> {
        Permission::DeadLetters(&self.edit.name)
    }

    fn detail(&self) -> String {
        parameters([json!(self.edit)])
    }

    fn stored_bytes(&self) -> Option<usize> {
        Some(self.value.len())
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().dead_letters().edit(&self.edit, self.value).await
    }
}
