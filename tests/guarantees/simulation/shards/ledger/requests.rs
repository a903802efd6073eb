//! The model of the ledger's HTTP requests: which may be sent, and which must be dead letters. Does no IO.
//!
//! A request is known by its body, which no other has.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::FailureReason::{self, Conflicting, Retracted, Unsent};

use super::bank::{Bank, Try};
use crate::violation::{Checked, ensure};

/// Who has made a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Module,
    Repair,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    /// The module has made it, or an operator has redriven it.
    Released,
    /// A repair has added it.
    Withheld,
    /// A repair has retracted it.
    Retracted,
    /// An operator has reconciled it after its retraction, and has purged its dead letter.
    Reconciled,
}

#[derive(Debug)]
struct Request {
    account: String,
    status: Status,
    /// Whether the broker has stored its outcome or its dead letter.
    is_finished: bool,
    /// Whether the broker has crashed while it was released and unfinished, and so cannot know its tries.
    has_unknown_tries: bool,
    /// The reason of its dead letter after the repair that added it.
    withheld_as: Option<FailureReason>,
}

#[derive(Default)]
pub(super) struct Requests {
    by_body: BTreeMap<String, Request>,
    /// The body that was sent with each idempotency key.
    bodies_by_key: BTreeMap<String, String>,
    /// The accounts that have ever had a dead letter with the reason `retracted`.
    accounts_with_retractions: BTreeSet<String>,
}

impl Requests {
    pub(super) fn add(&mut self, body: &str, account: &str, origin: Origin) {
        let request = Request {
            account: account.to_owned(),
            status: if origin == Origin::Module { Status::Released } else { Status::Withheld },
            is_finished: false,
            has_unknown_tries: false,
            withheld_as: None,
        };
        assert!(self.by_body.insert(body.to_owned(), request).is_none(), "{body} is made twice");
    }

    pub(super) fn retract(&mut self, body: &str) {
        self.by_body.get_mut(body).unwrap().status = Status::Retracted;
    }

    /// Accounts for the redrive of a request's dead letter.
    pub(super) fn release(&mut self, body: &str) {
        let request = self.by_body.get_mut(body).unwrap();
        request.status = Status::Released;
        request.is_finished = false;
    }

    /// Accounts for the purge of a retracted request's dead letter.
    pub(super) fn reconcile(&mut self, body: &str) {
        self.by_body.get_mut(body).unwrap().status = Status::Reconciled;
    }

    pub(super) fn note_crash(&mut self) {
        for request in self.by_body.values_mut() {
            request.has_unknown_tries |= request.status == Status::Released && !request.is_finished;
        }
    }

    /// Accounts for a sender that has no request left.
    pub(super) fn note_all_finished(&mut self) {
        for request in self.by_body.values_mut() {
            request.is_finished = true;
        }
    }

    /// Checks the tries since the last call. Call it before the status of any request changes.
    pub(super) fn check_tries(&mut self, bank: &Bank) -> Checked {
        for Try { idempotency_key, body } in bank.take_tries() {
            let status = self.by_body.get(&body).map(|request| request.status);
            ensure!(
                status == Some(Status::Released),
                "no withheld request is sent without a redrive, and no retracted one after the swap",
                "{body}: {status:?}"
            );
            let first = self.bodies_by_key.entry(idempotency_key).or_insert_with(|| body.clone());
            ensure!(
                *first == body,
                "different requests have different idempotency keys",
                "{first} and {body}"
            );
        }
        Ok(())
    }

    /// Checks the reasons of the open dead letters of requests, by body. The sender must have no request left.
    pub(super) fn check_letters(
        &mut self,
        bank: &Bank,
        letters: &BTreeMap<String, FailureReason>,
    ) -> Checked {
        for (body, reason) in letters {
            let request = self.by_body.get(body);
            ensure!(request.is_some(), "a dead letter has its request", "{body:?}: {reason}");
            if *reason == Retracted {
                self.accounts_with_retractions.insert(request.unwrap().account.clone());
            }
        }

        for (body, request) in &self.by_body {
            let reason = letters.get(body).copied();
            let (is_right, rule) = match request.status {
                Status::Released | Status::Reconciled => {
                    (reason.is_none(), "a right or reconciled request has no open dead letter")
                }
                Status::Retracted if bank.may_have_arrived(body) => {
                    (reason == Some(Retracted), "a wrong request that may have arrived is reported")
                }
                Status::Retracted => (
                    reason.is_none() || (request.has_unknown_tries && reason == Some(Retracted)),
                    "a wrong request that has not arrived is withdrawn",
                ),
                Status::Withheld => (
                    reason.is_some_and(|reason| self.may_be_withheld_as(request, reason, bank)),
                    "an added request is a dead letter, and conflicts if one of its key may have arrived",
                ),
            };
            ensure!(is_right, rule, "{body}: {reason:?} for {request:?}");
        }

        for (body, request) in &mut self.by_body {
            if request.status == Status::Withheld {
                request.withheld_as = letters.get(body).copied();
            }
        }
        Ok(())
    }

    /// Whether the dead letter of an added request may have this reason. A retraction that was reconciled may have left
    /// the history, so it allows both.
    fn may_be_withheld_as(&self, request: &Request, reason: FailureReason, bank: &Bank) -> bool {
        if let Some(earlier) = request.withheld_as {
            return reason == earlier;
        }
        let has_conflict = self.by_body.iter().any(|(body, other)| {
            other.account == request.account
                && other.status == Status::Retracted
                && bank.may_have_arrived(body)
        });
        match reason {
            Unsent => !has_conflict,
            Conflicting => self.accounts_with_retractions.contains(&request.account),
            _ => false,
        }
    }
}
