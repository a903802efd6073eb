//! The risks of a redrive that the user must accept: a repair, a changed module or the end of the
//! idempotency window can leave dead letters whose redrive may repeat an effect.

use std::collections::BTreeSet;

use askama::Template;
use logmill_model::{ChangedCalls, DeadLetter, DeploymentName, FailureReason, Offset};
use logmill_wire::{Mode, RepairImpact, ops};
use serde::Deserialize;

use crate::{ErrorResponse, form};

/// The risks that some dead letters have. Renders itself as the fields of a [`Consent`].
#[derive(Template)]
#[template(path = "redrive_risks.html")]
pub(super) struct Risks {
    is_conflicting: bool,
    has_duplicates: bool,
    /// Whether the user can choose what happens to the recorded HTTP calls.
    has_calls: bool,
    /// Whether a call may have arrived that its host would not recognize again.
    has_uncertain: bool,
}

impl Risks {
    /// Finds the risks of dead letters that the user has selected by this `reason`, which is empty
    /// if they have selected all. `has_duplicates` tells whether any is a probable duplicate.
    pub(super) fn of(reason: &str, has_duplicates: bool) -> Self {
        Self {
            is_conflicting: reason == FailureReason::Conflicting.as_str(),
            has_duplicates,
            has_calls: reason == FailureReason::CallChanged.as_str(),
            has_uncertain: reason == FailureReason::CallUncertain.as_str(),
        }
    }

    /// Finds the risks of one dead letter, whose record has made these HTTP calls.
    pub(super) fn of_one(cause: &DeadLetter, calls: &[String], is_duplicate: bool) -> Self {
        let risks = Self::of(&cause.reason, is_duplicate);
        let has_pinned = calls.iter().any(|call| call.contains(DeadLetter::PINNED_LABEL));
        Self {
            has_calls: risks.has_calls || has_pinned,
            has_uncertain: risks.has_uncertain || has_pinned,
            ..risks
        }
    }
}

/// The fields of a redrive's form with which the user accepts [`Risks`].
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Consent {
    conflicting: String,
    duplicates: String,
    repeated: String,
    /// `keep` or `forget`, or empty for an ordinary redrive.
    calls: String,
}

impl Consent {
    /// Builds the request that redrives dead letters which the user has selected by this `reason`.
    pub(super) fn redrive(
        &self,
        name: DeploymentName,
        partition: u32,
        offsets: Vec<Offset>,
        reason: &str,
    ) -> Result<ops::DlqRedrive, ErrorResponse> {
        let changed_calls = form::parse::<ChangedCalls>("choice of calls", &self.calls)?;
        let mut accept = BTreeSet::new();
        for field in [&self.conflicting, &self.duplicates, &self.repeated] {
            accept.extend(form::parse::<RepairImpact>("impact", field)?);
        }
        if changed_calls == Some(ChangedCalls::Forget) {
            accept.insert(RepairImpact::RepeatedCalls);
        }
        Ok(ops::DlqRedrive {
            name,
            partition,
            offsets,
            mode: Mode::default(),
            force: false,
            // Only the reasons that this release knows can need consent.
            reason: reason.parse().ok(),
            accept,
            changed_calls,
        })
    }
}
