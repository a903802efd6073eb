//! Coordinates the replays of deployments that are spread over several shards.
//!
//! A *replay* runs a module again on past records, and a *repair* is a replay whose result is
//! applied once it is *confirmed*. Each *shard*, a log with one owning broker, runs the *part* of
//! the replay for its own partitions. The *controller* is shard 0.

use futures_util::future::join_all;
use logmill_model::ShardId;
use logmill_wire::{
    Control, ErrorCode, Fault, ReplayDescription, ReplayId, ReplayMode, ReplayRequest, ReplayState,
    VersionStart, ops,
};

use super::Parts;
use crate::Result;
use crate::caller::Caller;
use crate::forwarding::requests::mismatch;
use crate::operation::after_change;
use crate::permission::Permission;

impl Parts {
    /// Finds the parts of a replay. Returns `None` unless it is spread, and one of the caller's
    /// local shards has a part.
    pub(super) fn for_replay(caller: &Caller, id: ReplayId) -> Option<Self> {
        let mut all =
            caller.local_shards().into_iter().map(|shard| shard.engine.replays().shards_of(id));
        let shards = all.find(|shards| !shards.is_empty())?;
        Some(Self { caller: caller.clone().for_part(), shards })
    }

    /// Runs an operation in all shards, and returns the responses of the shards whose part it
    /// applies to. Ignores the rejections of the others, unless all shards reject it.
    async fn existing<O: Control>(&self, operation: O) -> Result<Vec<O::Response>> {
        let calls = self.shards.iter().map(|shard| self.one(*shard, operation.clone()));
        let mut responses = Vec::new();
        let mut rejection = None;
        for result in join_all(calls).await {
            match result {
                Ok(response) => responses.push(response),
                Err(fault)
                    if matches!(fault.code, ErrorCode::BadRequest | ErrorCode::OtherShard) =>
                {
                    rejection = rejection.or(Some(fault));
                }
                Err(fault) => return Err(fault),
            }
        }
        match rejection {
            Some(fault) if responses.is_empty() => Err(fault),
            _ => Ok(responses),
        }
    }

    /// Starts a replay in the controller shard, which allocates its ID and creates the topics for
    /// its outputs, and then in the other shards. If one of those fails, cancels the replay.
    pub(super) async fn start_replay(&self, request: ReplayRequest) -> Result<ReplayDescription> {
        if request.part_of.is_some() || !request.downstream.is_empty() {
            let fault = rejected("only a broker may set `part_of` or `downstream`".to_owned());
            return Err(self.reject("replay.start", &Permission::Deployment(&request.name), fault));
        }

        let first = self.one(ShardId::CONTROLLER, ops::ReplayStart(request.clone())).await;
        let mut merged = first.map_err(|fault| {
            let context =
                "the replay may run in shard 0 only; if `logmill replay ls` lists it, cancel it";
            if fault.no_side_effects { fault } else { after_change(fault, context) }
        })?;

        let replay = merged.replay;
        // The active version may change meanwhile, so the other parts get that of the first. A
        // repair can use only the active version, and is canceled below if that has changed.
        let is_pinned = request.deploy.is_none() && request.mode != ReplayMode::Repair;
        let version = is_pinned.then_some(merged.version);
        let downstream = merged.downstream.clone();
        let part = ops::ReplayStart(ReplayRequest {
            version,
            downstream,
            part_of: Some(replay),
            ..request
        });

        let others = &self.shards[1..];
        let results = join_all(others.iter().map(|shard| self.one(*shard, part.clone()))).await;
        for (shard, result) in others.iter().zip(results) {
            let result = match result {
                // A shard that lags has based a candidate on an earlier version.
                Ok(started) if started.version != merged.version => {
                    Err(rejected("it has other versions than shard 0; try again".to_owned()))
                }
                result => result,
            };
            match result {
                Ok(started) => merged.merge(started),
                Err(fault) => {
                    let cancel = ops::ReplaySet { replay, state: ReplayState::Canceled };
                    let outcome = match self.existing(cancel).await {
                        Ok(_) => "so it was canceled".to_owned(),
                        Err(_) => format!(
                            "so it was canceled in the available shards; run `logmill replay cancel {replay}` for the others"
                        ),
                    };
                    let context =
                        format!("replay {replay} did not start in shard {shard}, {outcome}");
                    return Err(after_change(fault, &context));
                }
            }
        }
        Ok(merged)
    }

    /// Finds the start from which a replay covers the records of a version in all shards.
    pub(super) async fn version_start(&self, since: ops::ReplaySince) -> Result<VersionStart> {
        self.all(since).await?.into_iter().reduce(VersionStart::merge).ok_or_else(mismatch)
    }

    pub(super) async fn show_replay(&self, show: ops::ReplayShow) -> Result<ReplayDescription> {
        merge_replays(self.existing(show).await?)
    }

    /// Changes the state of a replay in all shards, for example to cancel it.
    pub(super) async fn set_replay(&self, set: ops::ReplaySet) -> Result<ReplayDescription> {
        let replay = set.replay;
        let is_repair = self.caller.local_shards().iter().any(|shard| {
            let part = shard.engine.replays().describe(replay, false);
            part.is_ok_and(|part| part.mode == ReplayMode::Repair)
        });
        if is_repair && set.state.has_ended() {
            return self.cancel_repair(set).await;
        }

        match self.show_replay(ops::ReplayShow { replay, examples: false }).await {
            Ok(ReplayDescription { state, .. }) if state.has_ended() => {
                return Err(rejected(format!("replay {replay} is already {state}")));
            }
            Err(fault) if fault.no_side_effects && !fault.retryable => return Err(fault),
            // An unavailable shard must not keep the others from stopping.
            _ => {}
        }

        let parts = self.existing(set).await;
        merge_replays(parts.map_err(|fault| after_change(fault, "perhaps done in some shards"))?)
    }

    /// Cancels a repair, or the rest of a repair that has failed in one shard. All shards must be
    /// available, since the repair may have been confirmed in any of them.
    async fn cancel_repair(&self, cancel: ops::ReplaySet) -> Result<ReplayDescription> {
        let replay = cancel.replay;
        let parts = self.existing(ops::ReplayShow { replay, examples: false }).await?;
        let has_ended = parts.iter().all(|part| part.state.has_ended());
        let merged = merge_replays(parts)?;
        if has_ended {
            return Err(rejected(format!("replay {replay} is already {}", merged.state)));
        }
        if merged.choices.is_some() {
            return Err(rejected(format!(
                "repair {replay} is confirmed, and cannot be canceled; `logmill replay confirm {replay}` completes it"
            )));
        }
        // The cancellation goes to the controller shard first, as a confirmation does.
        let mut shards = self.shards.clone();
        shards.retain(|shard| !merged.missing_shards.contains(shard));
        merge_replays(Self { caller: self.caller.clone(), shards }.all(cancel).await?)
    }

    /// Confirms a repair in the controller shard, which creates the topics for the corrections, and
    /// then in the others. Parts that are already confirmed or done stay as they are, so an
    /// interrupted confirmation can be repeated.
    pub(super) async fn confirm_repair(
        &self,
        confirm: ops::ReplayConfirm,
    ) -> Result<ReplayDescription> {
        let replay = confirm.replay;
        let merged = self.show_replay(ops::ReplayShow { replay, examples: false }).await?;
        merged.check_confirmation(&confirm.choices).map_err(rejected)?;
        merge_replays(self.all(confirm).await?)
    }
}

/// Merges the descriptions of a replay's parts. If a repair has failed or was canceled after some
/// shards applied it, says so in the reason.
fn merge_replays(parts: Vec<ReplayDescription>) -> Result<ReplayDescription> {
    let count = parts.len();
    let done = parts.iter().filter(|part| part.state.has_finished());
    let applied = done.filter(|part| part.choices.is_some()).count();

    let mut parts = parts.into_iter();
    let mut merged = parts.next().ok_or_else(mismatch)?;
    for part in parts {
        merged.merge(part);
    }

    if applied > 0 && matches!(merged.state, ReplayState::Failed | ReplayState::Canceled) {
        let cause = merged.reason.take().map(|reason| format!("{reason}; ")).unwrap_or_default();
        merged.reason = Some(format!(
            "{cause}it was applied in {applied} of {count} shards; start the repair again for the rest"
        ));
    }
    let replay = merged.replay;
    merged.finish_merge().ok_or_else(|| {
        rejected(format!("replay {replay} is no longer kept; `logmill replay ls` lists the others"))
    })
}

fn rejected(why: String) -> Fault {
    Fault::new(ErrorCode::BadRequest, why)
}

#[cfg(test)]
mod tests {
    use ReplayState::{Applying, Canceled, Done, Failed, Ready, Running};
    use logmill_wire::{RepairChoices, RepairImpact, RepairSummary};

    use super::*;

    fn accepting() -> RepairChoices {
        RepairChoices { accept: [RepairImpact::NewFailures].into() }
    }

    fn part(state: ReplayState, choices: Option<RepairChoices>) -> ReplayDescription {
        let part = serde_json::json!({
            "replay": 1, "name": "m", "mode": "repair", "version": 1, "compare": "recorded",
            "state": state, "choices": choices, "repair": RepairSummary::default(),
            "created_ts": 0, "elapsed_ms": 0, "partitions": [], "records": 0, "differences": 0,
            "skipped": 0, "not_compared": 0, "changes": [],
            "verdicts": {"done": 0, "retry": 0, "dead_letter": 0, "drop": 0, "duplicate": 0},
        });
        serde_json::from_value(part).unwrap()
    }

    #[test]
    fn a_failed_repair_reports_the_shards_that_applied_it() {
        let reason = |choices, other| {
            merge_replays(vec![part(Done, choices), part(other, None)]).unwrap().reason
        };
        assert!(reason(Some(accepting()), Failed).unwrap().contains("applied in 1 of 2 shards"));
        assert_eq!(reason(Some(accepting()), Done), None);
        assert_eq!(reason(None, Failed), None);
    }

    #[test]
    fn a_repair_is_confirmed_only_if_every_part_can_be_and_with_the_same_choices() {
        let accepts = |other, choices| {
            let merged = merge_replays(vec![part(Ready, None), other]).unwrap();
            merged.check_confirmation(&choices).is_ok()
        };
        for state in [Running, Failed, Canceled] {
            assert!(!accepts(part(state, None), accepting()), "{state}");
        }
        let mut failing = part(Ready, None);
        failing.repair.as_mut().unwrap().first_failure = Some("in/0@1".to_owned());
        for other in [failing, part(Applying, Some(accepting())), part(Done, Some(accepting()))] {
            assert!(accepts(other.clone(), accepting()));
            assert!(!accepts(other, RepairChoices::default()));
        }
    }

    #[test]
    fn a_replay_that_lacks_a_part_has_failed_unless_it_was_evicted() {
        let without = |shard| {
            let missing_shards = vec![ShardId(shard)];
            merge_replays(vec![ReplayDescription { missing_shards, ..part(Done, None) }])
        };
        assert_eq!(without(1).unwrap().state, Failed);
        assert!(without(0).unwrap_err().text.contains("no longer kept"));
    }
}
