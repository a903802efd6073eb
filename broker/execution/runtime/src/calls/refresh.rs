//! Gets new credentials for a call that its host has rejected with 401 or 403. Performs no IO.
//!
//! A handler sees the table rows and responses from when it first made a call, so that it builds the
//! same request. A token among them may have expired since. So the handler is invoked in a *refresh*:
//! with the current time and rows, and with its safe calls made again. When it reaches the rejected
//! call, only the headers of its request are taken. Everything else of the refresh is discarded, and
//! the attempt continues with what it saw before.

use logmill_model::HttpCall;
use logmill_state::internal::{CallHistory, CallStage, CallState, StoredCall};

/// Returns the index of the call for which `history` is in a refresh, if it is in one.
pub(super) fn rejected(history: &CallHistory) -> Option<usize> {
    history.calls.iter().position(|call| matches!(call.state, CallState::Unauthorized(_)))
}

/// Returns the name under which a safe call of a refresh is stored, next to the original one.
pub(super) fn stored_name(name: &str) -> String {
    format!("{name} (for new credentials)")
}

/// Returns the index of the stored call whose result answers `call` in a refresh. An unsafe call gets
/// its result even if the current rows have changed its request, since it is not sent.
pub(super) fn find(
    history: &CallHistory,
    call: &HttpCall,
    is_same: impl Fn(&StoredCall) -> bool,
) -> Option<usize> {
    let name = if call.is_safe { stored_name(&call.name) } else { call.name.clone() };
    history.calls.iter().position(|stored| {
        stored.name == name
            && matches!(stored.state, CallState::Responded { .. } | CallState::Failed(_))
            && (!call.is_safe || is_same(stored))
    })
}

/// Returns the rejected call as it is sent again, which ends the refresh.
pub(super) fn resent(rejected: &StoredCall) -> StoredCall {
    let is_resent =
        matches!(&rejected.state, CallState::Unauthorized(failure) if failure.may_have_arrived);
    StoredCall { state: CallState::Awaited { is_resent }, is_refreshed: true, ..rejected.clone() }
}

/// Returns the history after an invocation in a refresh that waits for `awaited`: either a safe call
/// of the refresh, or the rejected call, whose index is `rejected`.
pub(super) fn after_call(
    history: &CallHistory,
    rejected: usize,
    awaited: StoredCall,
) -> CallHistory {
    let mut after = history.clone();
    after.stage = CallStage::Waiting;
    after.sent += 1;
    after.sent_in_attempt += 1;
    if awaited.is_for_refresh {
        after.calls.retain(|call| call.name != awaited.name);
        after.calls.push(awaited);
    } else {
        after.calls[rejected] = awaited;
        after.calls.retain(|call| !call.is_for_refresh);
    }
    after
}
