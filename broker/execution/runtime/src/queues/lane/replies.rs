//! Holds the replies of a queue's lane until the changes that they report are durable.

use logmill_model::Timestamp;
use tokio::sync::oneshot;

use crate::queues::{Leased, SettleOutcome};
use crate::rules::wait::WaitReason;

/// The replies that wait for one commit, each with the channel on which it is sent.
#[derive(Default)]
pub(super) struct Replies {
    /// The replies to requests for records.
    pub(super) leased: Vec<(oneshot::Sender<Leased>, Leased)>,
    /// The replies to requests that skip records: the number of skipped records.
    pub(super) skipped: Vec<(oneshot::Sender<u64>, u64)>,
    /// The replies to requests that settle or change leases: one outcome for each record.
    pub(super) settled: Vec<(oneshot::Sender<Vec<SettleOutcome>>, Vec<SettleOutcome>)>,
}

impl Replies {
    /// Moves the replies that report a change to `in_flight`, the replies of a commit that is not
    /// yet durable.
    pub(super) fn defer_changes(&mut self, in_flight: &mut Self) {
        let leased = self.leased.extract_if(.., |(_, leased)| !leased.records.is_empty());
        in_flight.leased.extend(leased);
        in_flight.skipped.append(&mut self.skipped);
        let settled =
            self.settled.extract_if(.., |(_, outcomes)| outcomes.contains(&SettleOutcome::Done));
        in_flight.settled.extend(settled);
    }

    /// Sends all replies. Returns the leases that reached no worker, because they have expired or
    /// their worker is gone.
    pub(super) fn send(self, now: Timestamp) -> Vec<Leased> {
        for (reply, outcomes) in self.settled {
            // A disconnected worker may retry, and then finds that the lease is gone.
            let _ = reply.send(outcomes);
        }
        for (reply, skipped) in self.skipped {
            let _ = reply.send(skipped);
        }

        let mut unsent = Vec::new();
        for (reply, leased) in self.leased {
            if leased.records.is_empty() {
                let _ = reply.send(leased);
            } else if leased.until <= now {
                unsent.push(leased);
            } else if let Err(leased) = reply.send(leased) {
                unsent.push(leased);
            }
        }
        unsent
    }

    /// Reports that the commit did not take effect: each successful settlement fails with `why`,
    /// and the channels of all other replies close.
    pub(super) fn fail(self, why: &WaitReason) {
        for (reply, mut outcomes) in self.settled {
            for outcome in &mut outcomes {
                if *outcome == SettleOutcome::Done {
                    *outcome = SettleOutcome::Failed(why.clone());
                }
            }
            let _ = reply.send(outcomes);
        }
    }
}
