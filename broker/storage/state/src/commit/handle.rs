//! The handle that delivers the outcome of a proposed commit.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::sync::oneshot;

use crate::{Outcome, Rejection};

/// A future that resolves to the outcome of a proposed commit. Dropping it does not cancel the
/// commit.
#[derive(Debug)]
#[must_use = "the commit may be rejected"]
pub struct CommitHandle {
    outcome: oneshot::Receiver<Outcome>,
    pub(super) is_rejected: bool,
}

/// The sending end of a [`CommitHandle`].
pub(crate) type OutcomeSender = oneshot::Sender<Outcome>;

impl CommitHandle {
    /// Creates a handle, and the sender that resolves it. If the sender is dropped unused, the
    /// outcome is [`Outcome::Unknown`].
    pub fn new() -> (OutcomeSender, Self) {
        let (sender, outcome) = oneshot::channel();
        (sender, Self { outcome, is_rejected: false })
    }

    /// Creates a handle that resolves at once to this rejection.
    pub fn rejected(rejection: Rejection) -> Self {
        let (sender, handle) = Self::new();
        drop(sender.send(Outcome::Rejected(rejection)));
        Self { is_rejected: true, ..handle }
    }

    /// Whether the sequencer has rejected the commit. This is known at once, although the handle
    /// resolves to the reason only when its cause is durable.
    #[must_use]
    pub fn is_rejected(&self) -> bool {
        self.is_rejected
    }
}

impl Future for CommitHandle {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Outcome> {
        // A dropped sender means that the broker stopped with the commit in flight.
        Pin::new(&mut self.outcome).poll(context).map(|result| result.unwrap_or(Outcome::Unknown))
    }
}
