//! Describes the call that a record awaits to the sender, with all that is known about its earlier tries.

use std::sync::Arc;

use logmill_catalog::egress::access::HttpAccess;
use logmill_model::{FirstTry, HttpCall, PartitionId, Restores, Timestamp};
use logmill_state::internal::{CallHistory, CallStart, CallState, RecordPosition};
use logmill_state::store::LaneState;

use super::answer::Tries;
use super::history::{KeySource, key_source};
use crate::limits::CREDENTIALS_FRESH_MS;

/// An HTTP call to send. Its request stays in the lane's state until a try needs it.
pub(crate) struct OutgoingCall {
    /// The first partition of the record's lane.
    pub(crate) lane: PartitionId,
    /// The state of that lane, from which the request is read.
    pub(crate) state: Arc<LaneState>,
    pub(crate) record: RecordPosition,
    /// The call's number among the calls that were sent for its record.
    pub(crate) ticket: u32,
    pub(crate) name: String,
    /// The receiver, as `HOST:PORT`.
    pub(crate) host: String,
    pub(crate) is_safe: bool,
    pub(crate) key: KeySource,
    /// The size of the request's body, in bytes.
    pub(crate) request_bytes: u32,
    /// The size that the response may have, in bytes, given the record's earlier responses.
    pub(crate) response_bytes_max: usize,
    /// What is known about the tries before the call became pending.
    pub(crate) tries: Tries,
    /// Whether the call is [stored as started](crate::lanes::call_starts).
    pub(crate) may_start: bool,
    /// Whether the module or its configuration has changed, or was repaired, since the call was made.
    pub(crate) is_outdated: bool,
    /// The time from which on the request's credentials may have expired; `None` if it has already got
    /// [new ones](super::refresh), or serves to get them.
    pub(crate) stale_ts: Option<Timestamp>,
    /// When the record began to wait for this call.
    pub(crate) since: Timestamp,
}

impl OutgoingCall {
    /// Describes the call that a record's `history` awaits, and has awaited `since` that time.
    /// Returns `None` if it awaits none.
    pub(crate) fn new(
        lane: PartitionId,
        state: &Arc<LaneState>,
        record: RecordPosition,
        history: &CallHistory,
        since: Timestamp,
    ) -> Option<Self> {
        let awaited = history.awaited()?;
        let may_have_arrived = awaited.state == CallState::Awaited { is_resent: true };
        let first = awaited.first_try().filter(|_| may_have_arrived && !awaited.is_safe);

        // A token may come from any earlier call, and a later attempt keeps those before a pinned one.
        let mut earlier = history.calls.iter().take_while(|call| call.name != awaited.name);
        let has_old_token =
            earlier.any(|call| call.is_refreshed || (history.attempts > 0 && call.is_pinned()));
        let fresh_until = history.calls[0].now.plus_ms(CREDENTIALS_FRESH_MS);
        let stale_ts = if has_old_token { Timestamp::ZERO } else { fresh_until };
        Some(Self {
            lane,
            state: Arc::clone(state),
            record,
            ticket: history.sent,
            name: awaited.name.clone(),
            host: awaited.host.clone(),
            is_safe: awaited.is_safe,
            key: key_source(history, awaited),
            request_bytes: awaited.request_bytes,
            response_bytes_max: HttpCall::RESPONSE_BYTES_MAX
                .saturating_sub(history.response_bytes()),
            tries: Tries { may_have_arrived, first, ..Tries::default() },
            may_start: false,
            is_outdated: false,
            stale_ts: (!awaited.is_refreshed && !awaited.is_for_refresh).then_some(stale_ts),
            since,
        })
    }

    /// Notes that an earlier process has stored the call, with this `start` in its parked record.
    pub(crate) fn inherit(&mut self, start: Option<CallStart>) {
        match start {
            Some(CallStart::Unstarted) => {}
            Some(CallStart::Since(first)) => self.may_have_begun(first),
            None => self.may_have_begun(FirstTry::usual(self.since)),
        }
    }

    /// Notes that the original of a restored log may have sent this unsafe call, if its record is old enough.
    pub(crate) fn account_for(
        &mut self,
        restores: &Restores,
        history: &CallHistory,
        access: &HttpAccess,
    ) {
        let rule = access.rule(&self.host).filter(|_| !self.is_safe);
        if let Some((rule, ts)) = rule.zip(restores.first_chance(history.earliest)) {
            self.may_have_begun(rule.first_try(ts));
        }
    }

    /// Notes that this try may have arrived, besides any that are known.
    fn may_have_begun(&mut self, first: FirstTry) {
        self.tries.may_have_arrived = true;
        self.tries.first = self.tries.first.filter(|known| known.ts <= first.ts).or(Some(first));
    }
}

#[cfg(test)]
impl OutgoingCall {
    pub(crate) fn example() -> Self {
        use logmill_model::{Offset, TopicId};
        use logmill_state::internal::StoredCall;

        let partition = PartitionId::new(TopicId(40), 0);
        let call = StoredCall {
            name: "charge".to_owned(),
            host: "a:443".to_owned(),
            state: CallState::Awaited { is_resent: false },
            ..StoredCall::default()
        };
        let history = CallHistory { calls: vec![call], sent: 1, ..CallHistory::default() };
        let record = RecordPosition { partition, offset: Offset(0) };
        let call = Self::new(partition, &LaneState::in_memory(), record, &history, Timestamp(1000));
        Self { stale_ts: None, ..call.unwrap() }
    }
}
