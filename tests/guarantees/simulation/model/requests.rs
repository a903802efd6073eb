//! The HTTP requests of modules. They leave no decisions, so their outcomes follow from the receiver's
//! responses, the count of sent requests, and the dead letters that are stored for them.

use logmill_wire::BrokerStatus;

use super::Model;
use super::deployments::describe;
use super::lanes::{LaneId, dead_letter};
use super::topics::{Position, Stored};
use crate::broker::receiver::Exchange;
use crate::feature::Feature;
use crate::violation::{Checked, Violation, ensure};

const ATTEMPTS: u32 = 16;
/// The longest wait after the first failure, with jitter. It doubles with each further one.
const BACKOFF_MS_MAX: u64 = 1_101;

impl Model {
    pub(super) fn observe_requests(
        &mut self,
        appended: &[(Position, Stored)],
        status: &BrokerStatus,
    ) -> Checked {
        let senders = self.deployments.iter().filter(|(_, deployment)| deployment.spec.http);
        for name in senders.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            let found = describe(status, &name)?.requests.as_ref();
            let found = found.map_or((0, 0), |all| (all.sent, all.dead_lettered));
            let mut unclaimed = appended.to_vec();
            let responses = std::mem::take(self.responses(&name));
            for (at, exchange) in responses.iter().enumerate() {
                let mut later = responses[at + 1..].iter();
                let is_last = later.all(|later| later.idempotency_key != exchange.idempotency_key);
                // A crash can lose a response, and the request is then sent again.
                if (is_last || exchange.status >= 500)
                    && !self.apply_response(&name, exchange, found.0, &mut unclaimed)?
                {
                    self.responses(&name).push(exchange.clone());
                }
            }
            let counts = self.deployments[&name].request_counts;
            ensure!(
                found == (counts.done, counts.dead_lettered),
                "the counts of requests are exact",
                "{name}: {found:?} instead of {counts:?}"
            );
        }
        Ok(())
    }

    /// Returns false if the broker has yet to store the outcome. It counts `sent` requests as done.
    fn apply_response(
        &mut self,
        name: &str,
        exchange: &Exchange,
        sent: u64,
        unclaimed: &mut Vec<(Position, Stored)>,
    ) -> Checked<bool> {
        let lane = LaneId::Requests;
        let deployment = self.deployments.get_mut(name).unwrap();
        let spec = deployment.spec;
        let is_done = exchange.status == 200 && deployment.request_counts.done < sent;
        let mut pending = deployment.lane(lane).pending.iter();
        let found = pending.find(|(_, entry)| entry.content.value == exchange.body);
        let (offset, entry) = found.map(|(at, entry)| (*at, entry.clone())).ok_or_else(|| {
            Violation::new("only a request without an outcome is sent", format!("{exchange:?}"))
        })?;
        self.exercised.mark(spec.on, Feature::Http);
        let write = dead_letter(name, spec, lane, offset, &entry, false);
        let may_end = (400..500).contains(&exchange.status)
            || (exchange.status >= 500 && entry.failures + 1 >= ATTEMPTS);
        let stored = unclaimed.iter().position(|(at, stored)| write.is(at.topic, &stored.content));
        let stored = stored.filter(|_| may_end);
        if !is_done && stored.is_none() && exchange.status < 500 {
            return Ok(false);
        }
        self.check_turn(name, lane, offset)?;
        self.check_key_is_new(&entry, exchange)?;
        let deployment = self.deployments.get_mut(name).unwrap();
        if is_done {
            deployment.lane(lane).pending.remove(&offset);
            deployment.request_counts.done += 1;
        } else if let Some(stored) = stored {
            unclaimed.remove(stored);
            deployment.lane(lane).pending.remove(&offset);
            deployment.request_counts.dead_lettered += 1;
            self.writes.push(write);
        } else {
            let failed = deployment.lane(lane).pending.get_mut(&offset).unwrap();
            failed.due_ms = self.now_ms + (BACKOFF_MS_MAX << entry.failures.min(12));
            failed.failures += 1;
        }
        self.note_attempt(name, lane, &entry, exchange.status);
        Ok(true)
    }
}
