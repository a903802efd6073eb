//! Webhooks and the requests of modules: at least once, stable keys, and a fair circuit breaker.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::FailureReason;
use logmill_wire::TracedVerdict;

use super::Model;
use super::lanes::{Attempt, Entry, LaneId, Outcome};
use crate::broker::receiver::Exchange;
use crate::feature::Feature;
use crate::violation::{Checked, Violation, ensure};

/// Failures in a row that may open the breaker, and the longest time for which it stays open.
const BREAKER_FAILURES: usize = 5;
const BREAKER_MS: u64 = 60_050;
/// At how many different times a webhook may make only retries while an untried record is ready.
const OVERTAKEN_MAX: usize = 2;

/// The host of one deployment name.
#[derive(Clone, Default)]
pub(super) struct Host {
    /// The responses that no decision has used yet.
    responses: Vec<Exchange>,
    /// The idempotency keys that each body was sent with.
    keys: BTreeMap<String, BTreeSet<String>>,
    /// The idempotency keys of the requests that the receiver has accepted or rejected.
    answered: BTreeSet<String>,
    /// The keys of requests that were sent in time, while no dead letter could be stored for them.
    blocked: BTreeSet<String>,
    /// At least the number of failures in a row.
    failures: usize,
    /// Requests may be held back until then, even if the breaker has closed.
    held_until_ms: u64,
}

impl Model {
    pub(super) fn observe_exchanges(&mut self, exchanges: &[Exchange]) {
        for (name, host) in &mut self.hosts {
            let mut own =
                exchanges.iter().filter(|exchange| exchange.deployment == *name).peekable();
            // Each shard has its own breaker, so a success in one does not close that of another.
            let sender = self.deployments.get(name);
            let is_spread = sender.is_some_and(|sender| self.layout.is_spread(sender.spec.on));
            if !is_spread
                && own.peek().is_some()
                && own.all(|exchange| exchange.status < 500)
                && std::mem::take(&mut host.failures) >= BREAKER_FAILURES
            {
                host.held_until_ms = host.held_until_ms.max(self.now_ms + 1000);
            }
        }
        for exchange in exchanges {
            let is_blocked = self.deployments.get(&exchange.deployment).is_some_and(|sender| {
                let mut entries = sender.lanes.values().flat_map(|lane| lane.pending.values());
                self.may_block(sender.spec.dlq)
                    && entries.any(|entry| {
                        entry.content.value == exchange.body && !self.is_expired(sender.spec, entry)
                    })
            });
            let host = self.hosts.entry(exchange.deployment.clone()).or_default();
            host.blocked.extend(is_blocked.then(|| exchange.idempotency_key.clone()));
            host.keys
                .entry(exchange.body.clone())
                .or_default()
                .insert(exchange.idempotency_key.clone());
            host.responses.push(exchange.clone());
            if host.failures >= BREAKER_FAILURES
                && let Some(deployment) = self.deployments.get(&exchange.deployment)
            {
                self.exercised.mark(deployment.spec.on, Feature::Breaker);
            }
            host.failures += usize::from(exchange.status >= 500);
            if host.failures >= BREAKER_FAILURES {
                host.held_until_ms = self.now_ms + BREAKER_MS;
            }
        }
    }

    pub(super) fn may_hold_requests(&self, name: &str) -> bool {
        let host = self.hosts.get(name);
        host.is_some_and(|host| {
            host.failures >= BREAKER_FAILURES || self.now_ms < host.held_until_ms
        })
    }

    /// Forgets the requests of a deleted deployment. The breaker belongs to the host, and stays.
    pub(crate) fn forget_requests(&mut self, name: &str) {
        if let Some(host) = self.hosts.get_mut(name) {
            host.keys.clear();
            host.responses.clear();
            host.blocked.clear();
        }
    }

    pub(super) fn responses(&mut self, name: &str) -> &mut Vec<Exchange> {
        &mut self.hosts.entry(name.to_owned()).or_default().responses
    }

    pub(super) fn send(&mut self, attempt: &Attempt<'_>) -> Checked<Outcome> {
        let Attempt { name, spec, lane, offset, entry, decision } = attempt;
        let turn = self.check_turn(name, *lane, *offset);
        let Host { responses, answered, blocked, .. } =
            self.hosts.entry(name.to_string()).or_default();
        let fits = |exchange: &Exchange| match (decision.verdict, decision.reason) {
            (TracedVerdict::Done, _) => exchange.status == 200,
            (TracedVerdict::Retry, _) | (_, Some(FailureReason::Retry)) => exchange.status >= 500,
            (_, Some(FailureReason::Rejected)) => exchange.status == 400,
            _ => exchange.status != 200,
        };
        // After a crash, a request may have several responses, and records may have the same body.
        // A record that may not be sent now needs a response whose outcome was delayed. Others leave those.
        let found = (0..)
            .zip(responses.iter())
            .filter(|(_, exchange)| exchange.body == entry.content.value && fits(exchange))
            .max_by_key(|(_, exchange)| {
                let key = &exchange.idempotency_key;
                (
                    answered.contains(key) == entry.is_repeated,
                    blocked.contains(key) == turn.is_err(),
                )
            });
        let (found, _) = found
            .ok_or_else(|| Violation::new("the receiver's response decides", attempt.describe()))?;
        let exchange = responses.remove(found);
        match blocked.remove(&exchange.idempotency_key) {
            true => self.check_order(name, *lane, *offset, true)?,
            false => turn?,
        }
        self.check_key_is_new(entry, &exchange)?;
        let status = exchange.status;
        self.exercised.mark(spec.on, Feature::Webhooks);
        self.note_attempt(name, *lane, entry, status);
        Ok(match status {
            200 => Outcome::Done,
            400 => Outcome::Rejected,
            _ => Outcome::Failed,
        })
    }

    /// A receiver drops a key that it has answered. So a request after a reset needs a new one, even
    /// if its body is the same.
    pub(super) fn check_key_is_new(&mut self, entry: &Entry, exchange: &Exchange) -> Checked {
        let answered = &mut self.hosts.get_mut(&exchange.deployment).unwrap().answered;
        ensure!(
            exchange.status >= 500
                || answered.insert(exchange.idempotency_key.clone())
                || entry.is_repeated,
            "only a redrive repeats the key of an answered request",
            "{exchange:?} for {entry:?}"
        );
        Ok(())
    }

    /// Notes a failed retry in the untried records of its lane that were ready before. A first attempt
    /// is progress: if it closes the breaker, the retries that are due may open it again.
    pub(super) fn note_attempt(&mut self, name: &str, lane: LaneId, entry: &Entry, status: u16) {
        let deployment = self.deployments.get_mut(name).unwrap();
        if entry.failures == 0 {
            let entries = deployment.lanes.values_mut().flat_map(|lane| lane.pending.values_mut());
            entries.for_each(|entry| entry.overtaken_ms.clear());
        }
        if entry.failures == 0 || status < 500 {
            return;
        }
        let deployment = &self.deployments[name];
        // An expired record is never sent, even while its dead letter cannot be stored.
        let ready = deployment.lanes[&lane].pending.iter().filter(|(offset, entry)| {
            deployment.is_ready(lane, **offset, self.now_ms)
                && !self.is_expired(deployment.spec, entry)
        });
        let ready: Vec<u64> = ready.map(|(offset, _)| *offset).collect();
        let deployment = self.deployments.get_mut(name).unwrap();
        for offset in ready {
            let entry = deployment.lane(lane).pending.get_mut(&offset).unwrap();
            if entry.entered_ms < self.now_ms && !entry.overtaken_ms.contains(&self.now_ms) {
                entry.overtaken_ms.push(self.now_ms);
            }
        }
    }

    pub(super) fn check_senders(&self) -> Checked {
        for (name, host) in &self.hosts {
            let lanes =
                || self.deployments.get(name).into_iter().flat_map(|found| found.lanes.values());
            for (body, keys) in &host.keys {
                let records: usize = lanes().filter_map(|lane| lane.entered.get(body)).sum();
                ensure!(records > 0, "only a durable record is sent", "{name}: {body}");
                ensure!(
                    keys.len() <= records,
                    "a request keeps its idempotency key",
                    "{name}: {body} has {keys:?}"
                );
            }
            let mut entries = lanes().flat_map(|lane| lane.pending.values());
            // A request that was sent has no outcome while its dead letter cannot be stored.
            let was_sent =
                |entry: &Entry| host.responses.iter().any(|sent| sent.body == entry.content.value);
            let starved = entries.find(|entry| {
                entry.failures == 0 && entry.overtaken_ms.len() > OVERTAKEN_MAX && !was_sent(entry)
            });
            ensure!(
                starved.is_none(),
                "failing records do not starve an untried one",
                "{name}: {starved:?}"
            );
        }
        Ok(())
    }
}
