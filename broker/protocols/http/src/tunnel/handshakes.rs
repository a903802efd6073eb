//! Limits the QUIC handshakes that one token runs through tunnels.
//!
//! The QUIC listener shares its handshake slots fairly between hosts, but sees the relay's host for
//! all tunnels. Without a limit of its own, one token could displace the handshakes of all others.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use logmill_service::admission::Account;
use logmill_wire::{ErrorCode, Fault};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::TUNNEL_HANDSHAKES_MAX;

/// The tunnels whose QUIC handshake is not complete, by the account that opened them.
#[derive(Default)]
pub(crate) struct Handshakes(Mutex<HashMap<Account, Weak<Semaphore>>>);

impl Handshakes {
    /// Counts a new tunnel of `account` until the returned permit is dropped. Fails at the limit.
    pub(super) fn begin(&self, account: &Account) -> Result<OwnedSemaphorePermit, Fault> {
        let mut accounts = self.0.lock();
        // Only the permits keep a semaphore alive.
        accounts.retain(|_, permits| permits.strong_count() > 0);
        let permits = accounts.get(account).and_then(Weak::upgrade);
        let permits = permits.unwrap_or_else(|| Arc::new(Semaphore::new(TUNNEL_HANDSHAKES_MAX)));
        accounts.insert(account.clone(), Arc::downgrade(&permits));

        permits.try_acquire_owned().map_err(|_| {
            Fault::new(
                ErrorCode::Overloaded,
                "this token opens too many tunnels at once; try again",
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_account_has_its_own_limit() {
        let handshakes = Handshakes::default();
        let [busy, other] = ["busy", "other"].map(|name| Account::Token(name.parse().unwrap()));
        let mut permits: Vec<_> =
            (0..TUNNEL_HANDSHAKES_MAX).map(|_| handshakes.begin(&busy).unwrap()).collect();
        assert!(handshakes.begin(&busy).is_err());
        assert!(handshakes.begin(&other).is_ok());

        permits.pop();
        assert!(handshakes.begin(&busy).is_ok());
        assert_eq!(handshakes.0.lock().len(), 1, "an idle account is forgotten");
    }
}
