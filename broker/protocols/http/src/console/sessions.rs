//! The open sessions of the console.
//!
//! A session exists only in the memory of one broker, so removing it there ends it everywhere, and
//! no restart can bring it back. It belongs to one of that broker's shards, and ends when the broker
//! loses the shard. So whoever owns that shard has the session or knows that it has ended.

use std::collections::HashMap;

use logmill_model::{Epoch, ShardId, Timestamp};
use logmill_service::{Fault, Shard, TokenHash, hash_token, random_token};

use crate::limits::{SESSION_TTL_MS, SESSIONS_MAX};

/// A shard during the time in which one broker owns it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Ownership(ShardId, Epoch);

impl From<&Shard> for Ownership {
    fn from(shard: &Shard) -> Self {
        Self(shard.id(), shard.epoch())
    }
}

struct Session {
    /// The token with which the user has signed in. Each request is authenticated with it again.
    token: String,
    ownership: Ownership,
    until: Timestamp,
}

/// The sessions of this broker, by the hash of their secret.
#[derive(Default)]
pub(crate) struct Sessions(HashMap<TokenHash, Session>);

impl Sessions {
    /// Starts a session for a verified token, and returns the secret that identifies it.
    pub(super) fn start(
        &mut self,
        token: &str,
        ownership: Ownership,
        now: Timestamp,
    ) -> Result<String, Fault> {
        let secret = random_token()?;
        if self.0.len() >= SESSIONS_MAX {
            self.make_room(now);
        }
        let until = now.plus_ms(SESSION_TTL_MS);
        self.0.insert(hash_token(&secret), Session { token: token.to_owned(), ownership, until });
        Ok(secret)
    }

    /// Returns the token of the session with this secret, unless the session has ended.
    pub(super) fn token(&self, secret: &str, ownership: Ownership, now: Timestamp) -> Option<&str> {
        let session = self.0.get(&hash_token(secret))?;
        (session.ownership == ownership && session.until > now).then_some(&session.token)
    }

    pub(super) fn end(&mut self, secret: &str) {
        self.0.remove(&hash_token(secret));
    }

    /// Removes the expired sessions. Without any, it ends the oldest session of the token that has
    /// the most, so that a client which signs in again and again does not sign out other users.
    fn make_room(&mut self, now: Timestamp) {
        self.0.retain(|_, session| session.until > now);
        if self.0.len() < SESSIONS_MAX {
            return;
        }
        let mut counts: HashMap<&str, usize> = HashMap::new();
        for session in self.0.values() {
            *counts.entry(&session.token).or_default() += 1;
        }
        let rank = |session: &Session| (SESSIONS_MAX - counts[&*session.token], session.until);
        if let Some((&hash, _)) = self.0.iter().min_by_key(|(_, session)| rank(session)) {
            self.0.remove(&hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNED: Ownership = Ownership(ShardId(1), Epoch(1));

    #[test]
    fn a_session_ends_on_request_after_a_day_and_with_the_ownership_of_its_shard() {
        let mut sessions = Sessions::default();
        let [secret, other] = [(); 2].map(|()| sessions.start("t", OWNED, Timestamp(0)).unwrap());
        assert_eq!(sessions.token(&secret, OWNED, Timestamp(SESSION_TTL_MS - 1)), Some("t"));
        assert_eq!(sessions.token(&secret, OWNED, Timestamp(SESSION_TTL_MS)), None);
        assert_eq!(sessions.token("t", OWNED, Timestamp(0)), None);
        for ownership in [Ownership(ShardId(1), Epoch(3)), Ownership(ShardId(0), Epoch(1))] {
            assert_eq!(sessions.token(&secret, ownership, Timestamp(0)), None);
        }
        sessions.end(&secret);
        assert_eq!(sessions.token(&secret, OWNED, Timestamp(0)), None);
        assert_eq!(sessions.token(&other, OWNED, Timestamp(0)), Some("t"));
    }

    #[test]
    fn a_token_with_too_many_sessions_loses_only_its_own() {
        let mut sessions = Sessions::default();
        let quiet = sessions.start("quiet", OWNED, Timestamp(0)).unwrap();
        let times = 1..=SESSIONS_MAX as u64;
        let busy: Vec<_> =
            times.map(|at| sessions.start("busy", OWNED, Timestamp(at)).unwrap()).collect();
        assert_eq!(sessions.0.len(), SESSIONS_MAX);
        let is_open = |secret| sessions.token(secret, OWNED, Timestamp(0)).is_some();
        assert_eq!([&*quiet, &*busy[0], &*busy[1]].map(is_open), [true, false, true]);
    }
}
