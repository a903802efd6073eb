//! What the ledger should have done with each payment, and what a repair should make of that. Does no IO.
//!
//! Time is counted in days, because the scenario lets no time pass that matters, except whole days. The idempotency window
//! is half a day, so two payments with one idempotency key are duplicates exactly if they are handled on the same day.

use std::collections::{BTreeMap, BTreeSet};

use logmill_wire::RepairRemainder;

use super::requests::{Origin, Requests};

/// A record of the source. `tests/guests/simulated/src/ledger.rs` explains its verbs and bugs.
#[derive(Debug, Clone)]
pub(super) struct Payment {
    /// Unique. A payment that is sent again gets a new one, and keeps its idempotency key.
    pub(super) id: u64,
    pub(super) idempotency_key: u64,
    pub(super) account: String,
    pub(super) verb: &'static str,
    pub(super) cents: u64,
    pub(super) bug: &'static str,
}

/// A version of the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    Faulty,
    /// It still inflates the payments from this ID on.
    HalfFixed(u64),
    Fixed,
}

/// What a payment does if it takes effect.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Effect {
    cents: u64,
    /// The body of its HTTP request.
    request: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Outcome {
    Applied(Effect),
    Duplicate,
    /// It is an open dead letter.
    Failed,
    /// It is an open dead letter, and a repair has found that another payment took effect with its key, outside the window.
    ProbableDuplicate,
}

/// A payment that the module has handled.
struct Handled {
    payment: Payment,
    day: u64,
    outcome: Outcome,
}

/// What a repair should have done with the failed payments.
#[derive(Default)]
pub(super) struct Repaired {
    /// The failed payments that have now taken effect.
    pub(super) revived: Vec<Payment>,
    /// The number of failed payments that have turned out to be duplicates.
    pub(super) duplicates: u64,
    /// The numbers of failures that stand. It has no counts of requests.
    pub(super) remaining: RepairRemainder,
}

pub(super) struct Ledger {
    pub(super) version: Version,
    pub(super) day: u64,
    pub(super) requests: Requests,
    /// Whether a queue reads `entries`, so that each failure stands.
    pub(super) has_queue: bool,
    /// In the order of their effects. A redrive moves a payment to the end, and a purge removes it.
    handled: Vec<Handled>,
    /// The idempotency keys that repairs have given to failed payments.
    revived_keys: BTreeSet<u64>,
}

impl Version {
    /// The effect of a payment; `None` if this version fails on it.
    fn effect_of(self, payment: &Payment) -> Option<Effect> {
        let mut cents = payment.cents;
        let mut makes_request = payment.verb == "charge";
        let mut path = "charges";
        match (self, payment.bug) {
            (Self::Faulty, "throws") => return None,
            (Self::Faulty, "inflates") => cents *= 100,
            (Self::Faulty, "misroutes") => path = "chrages",
            (Self::Faulty, "inverts") => makes_request = !makes_request,
            (Self::HalfFixed(first), "inflates") if payment.id >= first => cents *= 10,
            _ => {}
        }
        let request = makes_request.then(|| format!("{} {cents} {path}", payment.id));
        Some(Effect { cents, request })
    }
}

impl Ledger {
    pub(super) fn new(has_queue: bool) -> Self {
        Self {
            version: Version::Fixed,
            day: 0,
            requests: Requests::default(),
            has_queue,
            handled: Vec::new(),
            revived_keys: BTreeSet::new(),
        }
    }

    /// Lets the active version handle a payment today. Returns whether it is a duplicate.
    pub(super) fn handle(&mut self, payment: Payment) -> bool {
        let is_duplicate = self.days_claimed(&payment).contains(&self.day);
        let outcome = match self.version.effect_of(&payment) {
            _ if is_duplicate => Outcome::Duplicate,
            Some(effect) => Outcome::Applied(effect),
            None => Outcome::Failed,
        };
        if let Outcome::Applied(Effect { request: Some(body), .. }) = &outcome {
            self.requests.add(body, &payment.account, Origin::Module);
        }
        self.handled.push(Handled { payment, day: self.day, outcome });
        is_duplicate
    }

    /// The days on which a payment with the same idempotency key has taken effect.
    fn days_claimed(&self, payment: &Payment) -> Vec<u64> {
        let has_claimed = |other: &&Handled| {
            other.payment.idempotency_key == payment.idempotency_key
                && matches!(other.outcome, Outcome::Applied(_))
        };
        self.handled.iter().filter(has_claimed).map(|other| other.day).collect()
    }

    /// Repairs with the active version. The range must include each payment on which that makes a difference.
    pub(super) fn repair(&mut self) -> Repaired {
        let mut repaired = Repaired::default();
        for index in 0..self.handled.len() {
            let Handled { payment, outcome, .. } = &self.handled[index];
            let effect = self.version.effect_of(payment).expect("no repair uses a faulty version");
            self.handled[index].outcome = match outcome {
                Outcome::Duplicate => Outcome::Duplicate,
                Outcome::Applied(earlier) => {
                    if earlier.request != effect.request {
                        if let Some(body) = &earlier.request {
                            self.requests.retract(body);
                        }
                        if let Some(body) = &effect.request {
                            self.requests.add(body, &payment.account, Origin::Repair);
                        }
                    }
                    Outcome::Applied(effect)
                }
                Outcome::Failed | Outcome::ProbableDuplicate => {
                    self.repair_failure(index, effect, &mut repaired)
                }
            };
        }
        repaired
    }

    /// The outcome of the failed payment at an index of `handled`, in a repair in which it would have this effect.
    fn repair_failure(&mut self, index: usize, effect: Effect, repaired: &mut Repaired) -> Outcome {
        let failed = &self.handled[index];
        let key = failed.payment.idempotency_key;
        let days_claimed = self.days_claimed(&failed.payment);
        if days_claimed.contains(&failed.day) {
            repaired.duplicates += 1;
            Outcome::Duplicate
        } else if days_claimed.iter().any(|day| *day > failed.day)
            || self.revived_keys.contains(&key)
        {
            repaired.remaining.probable_duplicates += 1;
            Outcome::ProbableDuplicate
        } else if effect.request.is_some() {
            repaired.remaining.withheld_for_requests += 1;
            Outcome::Failed
        } else if self.has_queue {
            repaired.remaining.withheld_for_readers += 1;
            Outcome::Failed
        } else {
            self.revived_keys.insert(key);
            repaired.revived.push(failed.payment.clone());
            Outcome::Applied(effect)
        }
    }

    /// Removes a failed payment whose dead letter is redriven or purged, and returns it.
    pub(super) fn take_failed(&mut self, id: u64) -> Payment {
        let index = self.handled.iter().position(|handled| handled.payment.id == id).unwrap();
        self.handled.remove(index).payment
    }

    /// The payments that are open dead letters, by ID, each with whether it is a probable duplicate.
    pub(super) fn failed(&self) -> BTreeMap<u64, bool> {
        let mut failed = BTreeMap::new();
        for Handled { payment, outcome, .. } in &self.handled {
            if matches!(outcome, Outcome::Failed | Outcome::ProbableDuplicate) {
                failed.insert(payment.id, *outcome == Outcome::ProbableDuplicate);
            }
        }
        failed
    }

    /// The payments that a client may send again: those that have failed, and the last one. Keys that a repair has given
    /// out are left alone, because a later repair knows them only if its range happens to include their payments.
    pub(super) fn unconfirmed(&self) -> Vec<&Payment> {
        let failed = self.handled.iter().filter(|handled| handled.outcome == Outcome::Failed);
        let payments = failed.chain(self.handled.last()).map(|handled| &handled.payment);
        payments.filter(|payment| !self.revived_keys.contains(&payment.idempotency_key)).collect()
    }

    fn applied(&self) -> impl Iterator<Item = (&Payment, &Effect)> {
        self.handled.iter().filter_map(|handled| match &handled.outcome {
            Outcome::Applied(effect) => Some((&handled.payment, effect)),
            _ => None,
        })
    }

    /// The balance of each account, as the module writes it.
    pub(super) fn balances(&self) -> BTreeMap<String, String> {
        let mut balances = BTreeMap::<String, u64>::new();
        for (payment, effect) in self.applied() {
            *balances.entry(payment.account.clone()).or_default() += effect.cents;
        }
        balances.into_iter().map(|(account, cents)| (account, cents.to_string())).collect()
    }

    /// The values that `entries` should have after its corrections.
    pub(super) fn entries(&self) -> Vec<String> {
        let mut balances = BTreeMap::<&str, u64>::new();
        let mut entries = Vec::new();
        for (payment, effect) in self.applied() {
            let balance = balances.entry(&payment.account).or_default();
            *balance += effect.cents;
            entries.push(format!("{} {} {balance}", payment.id, effect.cents));
        }
        entries
    }

    /// The sorted bodies of the requests that the bank should have booked once nothing is left to reconcile.
    pub(super) fn charges(&self) -> Vec<String> {
        let requests = self.applied().filter_map(|(_, effect)| effect.request.clone());
        let mut charges = Vec::from_iter(requests);
        charges.sort();
        charges
    }
}
