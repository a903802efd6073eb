//! Sends the [HTTP calls](crate::calls) of a deployment's module until each has a result.
//!
//! In this file, a *call* is always an HTTP call, and a *try* is one transmission of its request.
//! Calls share the rate, the concurrency and the per-host [*gates*](super::gate) of the
//! deployment's other requests. Their tries cost no commit: the state of the retries is in memory,
//! and starts over after a restart of the broker. Only whether the first try of an unsafe call may
//! have begun is [stored](crate::lanes::call_starts).

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use logmill_model::{
    Backoff, CallFailure, CallResponse, CallResult, FirstTry, HttpCall, HttpOutput, KeyPlace,
    RepeatRule, Timestamp,
};
use logmill_state::clock::Clock;
use logmill_state::delivery::AttemptResult;
use logmill_state::internal::CallPart;
use logmill_state::seed::mix;
use logmill_state::store::DiskReads;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::timeout;

use super::breaker::Health;
use super::flow::{Flow, Permit};
use super::gate::{Entered, Gate};
use super::module_requests::ModuleRequests;
use super::outcome::{Outcome, had_no_effect};
use super::request_key::RequestKeys;
use super::{BodyCut, HttpClient, HttpError, HttpResponse, Outbox, WAIT_MAX};
use crate::StateError;
use crate::calls::answer::{CallEnd, Tries};
use crate::calls::outgoing::OutgoingCall;
use crate::calls::pending::{Choice, NextTry, PendingCalls, TakenCall, TryInFlight};
use crate::lanes::deployment_store::SendAlone;
use crate::lanes::status::SharedStatus;
use crate::limits::{CALL_RETRY_AFTER_MS_MAX, LANE_RETRY_WAIT, SENDER_KIB_MAX};

/// Sends the HTTP calls of one deployment version.
///
/// A request in flight keeps the sender alive after its deployment has stopped. So the sender must
/// not hold anything that a shutdown waits for.
#[derive(Clone)]
pub(crate) struct CallSender {
    pub(super) outbox: Arc<Outbox>,
    pub(super) client: Arc<dyn HttpClient>,
    pub(super) clock: Clock,
    pub(super) keys: RequestKeys,
    pub(super) requests: Arc<ModuleRequests>,
    pub(super) flow: Arc<Flow>,
    pub(super) calls: Arc<PendingCalls>,
    pub(super) retries: CallRetries,
    /// The permits that limit how many large responses are read at once. See
    /// [`HttpRequest::large_bodies`](super::HttpRequest::large_bodies).
    pub(super) large_bodies: Arc<tokio::sync::Semaphore>,
    /// Shows operators why calls are held back.
    pub(super) status: SharedStatus,
}

/// How often and when an HTTP call is tried again.
#[derive(Clone)]
pub(crate) struct CallRetries {
    pub(crate) max_tries: u32,
    pub(crate) backoff: Backoff,
}

/// The permits that a try holds until it ends.
struct TryPermits {
    flow: Permit,
    _slot: OwnedSemaphorePermit,
    _host: Entered,
    _in_flight: TryInFlight,
}

/// Whether a try has ended its call, or the call must be tried again.
#[derive(Debug, PartialEq, Eq)]
enum TryResult {
    Final(CallEnd),
    /// The call is to be tried again. If it has no tries left, it ends with this failure.
    Retry(CallFailure),
}

/// A guard that is dropped when a sender stops together with its lanes, as for a pause.
struct SenderStopped<'a>(&'a PendingCalls);

impl Drop for SenderStopped<'_> {
    fn drop(&mut self) {
        self.0.release_unfinished();
    }
}

impl CallSender {
    /// Sends the pending calls until the future is dropped. Returns at once if the deployment may
    /// call no host. Starts no try once the outbox is closing.
    pub(crate) async fn run(self: Arc<Self>) {
        if self.requests.gates().len() == 0 {
            return;
        }
        let _stopped = SenderStopped(&self.calls);
        let serving = join_all(self.requests.gates().map(|gate| self.serve(gate)));
        self.outbox.closing.run_until_cancelled(serving).await;
        self.calls.close();
        // To `send_alone`, a return would mean that its call cannot be sent.
        pending().await
    }

    /// Returns a function that sends a call for which no lane waits, as a repair needs. That shares
    /// this sender's limits, even if this sender has stopped.
    pub(crate) fn to_send_alone(&self) -> SendAlone {
        let sender = self.clone();
        Arc::new(move |call| Box::pin(sender.clone().send_alone(call)))
    }

    /// Sends a single call that is not among the deployment's pending ones, with the usual retries,
    /// and returns its result.
    async fn send_alone(self, call: OutgoingCall) -> CallResult {
        let calls = Arc::<PendingCalls>::default();
        let inbox = calls.inbox(call.lane);
        let OutgoingCall { record, ticket, .. } = call;
        calls.replace(record, Some(OutgoingCall { stale_ts: None, ..call }));
        let sender = Self { calls: Arc::clone(&calls), status: SharedStatus::default(), ..self };

        let result = async {
            loop {
                match calls.result(record, ticket) {
                    Some(answer) => return answer.end.into_result(),
                    None => inbox.wait().await,
                }
            }
        };
        tokio::select! {
            result = result => result,
            () = Arc::new(sender).run() => {
                let reason = "the deployment may no longer send requests".to_owned();
                Err(CallFailure { reason, status: None, may_have_arrived: false })
            }
        }
    }

    /// Starts a try whenever a call to the host of this `gate` is due and has its permits.
    /// Returns only if the outbox is closing.
    async fn serve(self: &Arc<Self>, gate: &Arc<Gate>) {
        let hosts = self.requests.hosts_behind(gate);
        let mut changes = self.calls.subscribe();
        loop {
            let choice = self.wait_until_due(gate, &hosts, &mut changes).await;
            let Some(permits) = self.acquire(gate).await else { continue };
            // The token comes first, so that a shutdown either waits for this try or prevents it.
            let unfinished = self.outbox.unfinished.token();
            if self.outbox.closing.is_cancelled() {
                return;
            }
            let now = self.clock.now();
            let Some(taken) = self.calls.take(&hosts, choice, now, unfinished) else { continue };
            if let Some(end) = self.end_without_try(&taken, now) {
                self.calls.answer(&taken, end);
                continue;
            }
            let admitted = gate.breaker().admit(now, taken.tries.tried_ts());
            if let Err(after_ms) = admitted {
                self.calls.requeue(taken, now.plus_ms(after_ms));
                continue;
            }
            let sending = Arc::clone(self).send(Arc::clone(gate), taken, permits);
            logmill_task::spawn_expendable("HTTP call", sending);
        }
    }

    /// Returns the rule for repeating a call; `None` if it is safe, or its host has no rule.
    fn rule(&self, call: &OutgoingCall) -> Option<&RepeatRule> {
        self.requests.rule(&call.host).filter(|_| !call.is_safe)
    }

    /// Returns how an unsafe call ends if it must not be sent at `now`.
    fn end_without_try(&self, taken: &TakenCall, now: Timestamp) -> Option<CallEnd> {
        let TakenCall { call, tries, is_outdated, .. } = taken;
        if call.is_safe {
            return None;
        }
        let rule = self.rule(call);
        if !tries.may_have_arrived && (*is_outdated || rule.is_none()) {
            return Some(CallEnd::Withdrawn);
        }
        let mut reason = tries.forbids_repeat(rule, now)?;
        if let Some((_, last)) = &tries.last {
            reason = format!("{last}, and {reason}");
        }
        Some(CallEnd::Unrepeatable(CallFailure { reason, status: None, may_have_arrived: true }))
    }

    /// Waits until a call to one of these `hosts` is due and their circuit breaker would admit it.
    /// Returns how to choose that call.
    async fn wait_until_due(
        &self,
        gate: &Gate,
        hosts: &[String],
        changes: &mut watch::Receiver<()>,
    ) -> Choice {
        let mut is_reported = false;
        loop {
            changes.mark_unchanged();
            let now = self.clock.now();
            let (waits, is_closed) = {
                let breaker = gate.breaker();
                (breaker.waits(now), breaker.is_closed())
            };
            let choice = if is_closed { Choice::LongestDue } else { Choice::Probe };
            let next = self.calls.next_try(hosts, choice, now);
            let wait_ms = match next {
                NextTry::Due { tried_ts: None } => Some(waits.untried_ms),
                NextTry::Due { tried_ts: Some(_) } => Some(waits.retry_ms),
                NextTry::At(due) => Some(now.ms_until(due)),
                NextTry::None => None,
            };

            let is_held = !is_closed && wait_ms.is_some_and(|ms| ms > 0);
            if is_held || is_reported {
                self.status.set_waiting(is_held.then(|| gate.describe_breaker().into()));
                is_reported = is_held;
            }
            match wait_ms {
                Some(0) => return choice,
                Some(ms) => {
                    // The sender of the channel lives as long as `self`.
                    let _ =
                        timeout(Duration::from_millis(ms).min(WAIT_MAX), changes.changed()).await;
                }
                None => {
                    self.status.set_throttled(None);
                    let _ = changes.changed().await;
                }
            }
        }
    }

    /// Waits for the permits of one try. Returns `None` if the host has begun to limit the rate
    /// meanwhile.
    async fn acquire(&self, gate: &Gate) -> Option<TryPermits> {
        let _slot = Arc::clone(&gate.slots).acquire_owned().await.ok()?;
        // The permits of `flow` do not cover the tries that an earlier version has left in flight.
        let _in_flight = self.calls.begin_try(self.flow.concurrency_max).await;
        let mut flow = self.flow.acquire(1, Some(gate), &self.status).await.split_one();
        let _host = gate.enter().await;
        flow.add_host_token(gate).ok()?;
        Some(TryPermits { flow, _slot, _host, _in_flight })
    }

    /// Makes one try of a call, and then either passes the result to its lane or queues the call
    /// for another try.
    async fn send(self: Arc<Self>, gate: Arc<Gate>, taken: TakenCall, mut permits: TryPermits) {
        let mut attempt = UnfinishedTry { sender: &self, taken: Some(taken.clone()) };
        let TakenCall { call, tries, .. } = &taken;
        let kib = (call.request_bytes / 1024).min(SENDER_KIB_MAX);
        let _memory = self.outbox.memory.acquire_many(kib).await;
        // The host may have forgotten the key during that wait.
        if let Some(end) = self.end_without_try(&taken, self.clock.now()) {
            return attempt.answer(end);
        }

        let stored = match read_request(call) {
            Ok(stored) => stored,
            Err(error) => {
                tracing::debug!(%error, "cannot read the request of a call yet");
                return;
            }
        };
        let mut request = match self.requests.build(&stored) {
            Ok((request, _)) => request,
            Err((_, reason)) => {
                let may_have_arrived = tries.may_have_arrived;
                return attempt.answer(CallEnd::Result(Err(CallFailure {
                    reason,
                    status: None,
                    may_have_arrived,
                })));
            }
        };
        let rule = self.rule(call);
        let place = rule.map_or_else(KeyPlace::usual, RepeatRule::place);
        // The stored key of an unsafe call replaces one that a later version has set.
        if !(call.is_safe && request.has_key(&place)) {
            request.set_key(&place, &self.keys.of_call(&call.key));
        }
        request.allow_for_upload();
        request.response_bytes_max = call.response_bytes_max;
        request.large_bodies = Some(Arc::clone(&self.large_bodies));

        let this_try = rule.map(|rule| rule.first_try(self.clock.now()));
        if let Some(first) = this_try.filter(|_| tries.first.is_none())
            && rule != Some(&RepeatRule::Harmless)
            && !self.calls.wait_for_start(&taken, first).await
        {
            return;
        }
        attempt.begin(this_try);
        permits.flow.spend_tokens();
        let sent_in = gate.begin();
        let result = self.outbox.send(&*self.client, request, &self.requests.masker).await;
        let now = self.clock.now();
        let mut outcome = Outcome::from_response(&result, tries.may_have_arrived, now);
        // For a call, a redirect is an ordinary response that the handler may follow. It must not
        // open the host's breaker.
        if matches!(result, Ok(HttpResponse { status: 300..=399, .. })) {
            outcome.health = Health::Up;
        }
        gate.report(sent_in, &outcome, now);

        let summary =
            result.as_ref().map_or_else(|_| outcome.detail.clone(), HttpResponse::summary);
        if had_no_effect(&result) {
            attempt.undo(tries);
        }
        let may_be_stale =
            call.stale_ts.is_some_and(|ts| ts <= now || tries.count > 0 || tries.may_have_arrived);
        let facts = TryFacts {
            is_safe: call.is_safe,
            rule,
            was_uncertain: tries.may_have_arrived,
            may_be_stale,
        };
        match facts.classify(result, outcome.detail) {
            TryResult::Final(end) => attempt.answer(end),
            TryResult::Retry(failure) => attempt.retry(failure, summary, outcome.result, now),
        }
    }
}

/// A guard that hands the call of a try back to the pending calls, to be tried again shortly, if
/// the try ends without a result, as after a panic.
struct UnfinishedTry<'a> {
    sender: &'a CallSender,
    /// The call; `None` once it has been answered or requeued.
    taken: Option<TakenCall>,
}

impl UnfinishedTry<'_> {
    /// Notes that the request may reach its receiver from now on. `this_try` describes the try if the
    /// call is unsafe.
    fn begin(&mut self, this_try: Option<FirstTry>) {
        if let Some(TakenCall { tries, .. }) = &mut self.taken {
            tries.may_have_arrived = true;
            tries.first = tries.first.or(this_try);
        }
    }

    /// Notes that the try has had no effect, so that only those `before` it may have arrived.
    fn undo(&mut self, before: &Tries) {
        if let Some(taken) = &mut self.taken {
            taken.tries = before.clone();
        }
    }

    fn answer(mut self, end: CallEnd) {
        if let Some(taken) = self.taken.take() {
            self.sender.calls.answer(&taken, end);
        }
    }

    /// Queues the call to be tried again after its backoff, or after the delay that the receiver
    /// has requested if that is longer. Ends it with `failure` if it may have no further try.
    /// `summary` describes the failure without quoting the response.
    fn retry(
        mut self,
        failure: CallFailure,
        summary: String,
        result: AttemptResult,
        now: Timestamp,
    ) {
        let Some(mut taken) = self.taken.take() else { return };
        let CallSender { calls, retries, .. } = self.sender;
        taken.tries.count += 1;
        taken.tries.last = Some((now, summary));
        let is_last = taken.tries.count >= retries.max_tries;
        match self.sender.end_without_try(&taken, now) {
            Some(end) => return calls.answer(&taken, end),
            None if is_last => return calls.answer(&taken, CallEnd::Result(Err(failure))),
            None => {}
        }

        let tries = &taken.tries;
        let jitter = mix(now.0, taken.call.record.offset.0, tries.count);
        let mut wait_ms = retries.backoff.wait_ms(tries.count, jitter);
        if let AttemptResult::Failed { after_ms: Some(requested_ms), .. } = result {
            wait_ms = wait_ms.max(requested_ms.min(CALL_RETRY_AFTER_MS_MAX));
        }
        calls.requeue(taken, now.plus_ms(wait_ms));
    }
}

impl Drop for UnfinishedTry<'_> {
    fn drop(&mut self) {
        if let Some(taken) = self.taken.take() {
            let due = self.sender.clock.now().plus_ms(logmill_model::as_ms(LANE_RETRY_WAIT));
            self.sender.calls.requeue(taken, due);
        }
    }
}

/// Reads a call's request from its record's history in the lane's state.
fn read_request(call: &OutgoingCall) -> Result<HttpOutput, StateError> {
    CallPart::Request(&call.name)
        .read(call.record, |key| Ok(call.state.get(key, &mut DiskReads::default())?))
}

/// The facts about a try that decide what its result means.
struct TryFacts<'a> {
    is_safe: bool,
    /// The rule for the host, if the call is unsafe.
    rule: Option<&'a RepeatRule>,
    /// Whether an earlier try may have reached the receiver.
    was_uncertain: bool,
    /// Whether the request is old enough for its credentials to have expired.
    may_be_stale: bool,
}

impl TryFacts<'_> {
    /// Decides whether the `result` of the try ends its call. `detail` describes that result.
    fn classify(&self, result: Result<HttpResponse, HttpError>, detail: String) -> TryResult {
        let Self { is_safe, rule, was_uncertain, may_be_stale } = *self;
        let may_have_arrived = was_uncertain || !had_no_effect(&result);
        let Ok(response) = result else {
            return TryResult::Retry(CallFailure {
                reason: detail,
                status: None,
                may_have_arrived,
            });
        };
        let status = response.status;
        let failure = |reason| CallFailure { reason, status: Some(status), may_have_arrived };
        let failed = |reason| TryResult::Final(CallEnd::Result(Err(failure(reason))));
        if response.is_temporary(was_uncertain) {
            return TryResult::Retry(failure(detail));
        }

        // A host that reads keys answers a repeated request as it did the first, so its refusal is final.
        let is_refused = rule.is_some_and(|rule| {
            rule.is_refusal(status) && (!was_uncertain || matches!(rule, RepeatRule::Keyed { .. }))
        });
        if matches!(status, 401 | 403) && may_be_stale && !is_refused {
            return TryResult::Final(CallEnd::Unauthorized(failure(detail)));
        }
        // Any other rejection says nothing about the earlier try, so the handler must not conclude that
        // the call has had no effect.
        if CallResponse::is_rejection(status) && was_uncertain && !is_safe && !is_refused {
            return failed(format!("{detail}; an earlier try may have arrived"));
        }
        let result = match response.cut {
            None => {
                let headers = response.headers.iter();
                let headers = headers
                    .map(|(name, value)| (name.to_string(), value.as_bytes().to_vec().into()));
                Ok(CallResponse { status, headers: headers.collect(), body: response.body })
            }
            Some(BodyCut::TooLarge) => Err(failure(format!(
                "the response is too large: the responses of one record may have at most {} bytes together",
                HttpCall::RESPONSE_BYTES_MAX
            ))),
            Some(BodyCut::Corrupt(_)) => Err(failure(response.summary())),
            Some(BodyCut::TimedOut | BodyCut::Incomplete) => {
                return TryResult::Retry(failure(response.summary()));
            }
        };
        TryResult::Final(if is_refused {
            CallEnd::Refused(result)
        } else {
            CallEnd::Result(result)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A summary of a [`TryResult`], with whether a failure may have arrived.
    #[derive(Debug, PartialEq)]
    enum Next {
        Response,
        Failure(bool),
        Retry(bool),
    }

    fn next(is_safe: bool, was_uncertain: bool, result: Result<HttpResponse, HttpError>) -> Next {
        let facts = TryFacts { is_safe, rule: None, was_uncertain, may_be_stale: false };
        match facts.classify(result, String::new()) {
            TryResult::Final(end) => match end.into_result() {
                Ok(_) => Next::Response,
                Err(failure) => Next::Failure(failure.may_have_arrived),
            },
            TryResult::Retry(failure) => Next::Retry(failure.may_have_arrived),
        }
    }

    fn status(status: u16) -> Result<HttpResponse, HttpError> {
        Ok(HttpResponse { status, ..HttpResponse::default() })
    }

    #[test]
    fn a_first_try_returns_final_statuses_and_retries_the_others() {
        for (result, expected) in [
            (status(201), Next::Response),
            (status(302), Next::Response),
            (status(402), Next::Response),
            (status(409), Next::Response),
            (status(429), Next::Retry(false)),
            (status(503), Next::Retry(true)),
            (Err(HttpError::TimedOut), Next::Retry(true)),
            (Err(HttpError::Unreachable(String::new())), Next::Retry(false)),
        ] {
            assert_eq!(next(false, false, result.clone()), expected, "{result:?}");
        }
    }

    #[test]
    fn after_an_uncertain_try_no_rejection_of_an_unsafe_call_is_a_response() {
        assert_eq!(next(false, true, status(201)), Next::Response);
        assert_eq!(next(false, true, status(409)), Next::Retry(true));
        assert_eq!(next(false, true, status(402)), Next::Failure(true));
        assert_eq!(next(false, true, status(429)), Next::Retry(true));
        assert_eq!(next(true, true, status(404)), Next::Response);
        assert_eq!(next(true, true, status(409)), Next::Retry(true));
    }

    #[test]
    fn a_refusal_is_final_if_the_host_reads_keys_and_old_credentials_are_refreshed() {
        let end = |rule: &str, code, may_be_stale| {
            let rule = rule.parse().unwrap();
            let facts =
                TryFacts { is_safe: false, rule: Some(&rule), was_uncertain: true, may_be_stale };
            let TryResult::Final(end) = facts.classify(status(code), String::new()) else {
                panic!("{code}")
            };
            end
        };
        assert!(matches!(end("own,1h", 402, true), CallEnd::Refused(Ok(_))));
        assert!(matches!(end("own,1h,403", 403, true), CallEnd::Refused(Ok(_))));
        assert!(matches!(end("harmless", 402, true), CallEnd::Result(Err(_))));
        assert!(matches!(end("own,1h", 400, true), CallEnd::Result(Err(_))));
        for code in [401, 403] {
            assert!(matches!(end("own,1h", code, true), CallEnd::Unauthorized(_)));
            assert!(matches!(end("own,1h", code, false), CallEnd::Result(Err(_))));
        }
    }

    #[test]
    fn a_handler_never_gets_a_part_of_a_body() {
        for (cut, expected) in [
            (BodyCut::TimedOut, Next::Retry(true)),
            (BodyCut::Incomplete, Next::Retry(true)),
            (BodyCut::TooLarge, Next::Failure(true)),
            (BodyCut::Corrupt(String::new()), Next::Failure(true)),
        ] {
            let response = HttpResponse { cut: Some(cut), ..status(200).unwrap() };
            assert_eq!(next(false, false, Ok(response)), expected);
        }
    }

    #[test]
    fn a_timeout_during_the_body_is_reported_as_a_timeout() {
        let response = HttpResponse { cut: Some(BodyCut::TimedOut), ..status(200).unwrap() };
        let facts =
            TryFacts { is_safe: false, rule: None, was_uncertain: false, may_be_stale: false };
        let result = facts.classify(Ok(response), String::new());
        let TryResult::Retry(CallFailure { reason, .. }) = result else { panic!("{result:?}") };
        assert!(reason.starts_with("request timed out while reading the body"), "{reason}");
    }

    #[test]
    fn a_rejection_with_retry_after_is_retried() {
        let mut response = status(403).unwrap();
        response.headers.insert(http::header::RETRY_AFTER, 1.into());
        assert_eq!(next(false, false, Ok(response)), Next::Retry(false));
    }
}
