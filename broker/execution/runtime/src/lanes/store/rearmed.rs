//! Keeps a timer that a repair has armed again from sending its HTTP requests twice.
//!
//! Such a timer is *rearmed*: it has fired and sent requests, but is pending again in the repaired
//! state. The state has a list of the rearmed timers of each record key. A module may move or
//! rename a timer before it fires, as a session window does, so the list follows it by its name or
//! its due time. A timer leaves the list when it is canceled, or when it sends its requests.

use logmill_model::{Timer, Timestamp};
use logmill_state::internal::{Kind, StateKey, StoredEntry};

use super::{ReadError, StateBuffer, to_timer};

/// The encoding of a key's list of rearmed timers.
const REARMED: Kind = Kind(31, "list of timers");

/// The name and the due time of a rearmed timer.
type Listed = (String, Timestamp);

impl StateBuffer {
    /// Lists a timer as rearmed. The timer `name` of `key` has sent requests `at` a time at which
    /// it no longer fires, so its successor is listed: the key's next timer of the same
    /// [kind](Timer::kind_of). Call this only between invocations.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn rearm(&mut self, key: &[u8], name: &str, at: Timestamp) -> Result<(), ReadError> {
        self.begin();
        let mut next = None::<Listed>;
        self.visit_entries(key, |entry, stored: StoredEntry| {
            if let Some(due) = stored.due
                && due.is_timer
                && due.at > at
                && next.as_ref().is_none_or(|(_, earliest)| due.at < *earliest)
                && let Some(timer) = to_timer(entry, stored)
                && Timer::kind_of(&timer.entry.name) == Timer::kind_of(name)
            {
                next = Some((timer.entry.name, timer.at));
            }
        })?;
        let Some(next) = next else { return Ok(()) };

        let mut list = self.rearmed(key)?;
        list.retain(|(listed, _)| *listed != next.0);
        list.push(next);
        self.due.has_rearmed = Some(true);
        self.change_now(&StateKey::rearmed(key), Some(&REARMED.encode(&list))).map(drop)
    }

    /// Updates the list of a key's rearmed timers after an invocation, which may have moved,
    /// renamed or canceled some. `sending` is the invocation's timer, if it has made HTTP requests.
    /// Returns whether that timer is rearmed, so that its requests were sent before.
    #[inline]
    pub(crate) fn follow_rearmed(
        &mut self,
        key: Option<&[u8]>,
        sending: Option<&Timer>,
    ) -> Result<bool, ReadError> {
        if self.due.has_rearmed.is_none() {
            self.due.has_rearmed =
                Some(!self.scan(&StateKey::rearmed(&[]), None, 1, 1)?.is_empty());
        }
        let (Some(key), Some(true)) = (key, self.due.has_rearmed) else { return Ok(false) };

        let before = self.rearmed(key)?;
        let is_sending = |(name, at): &Listed| {
            sending.is_some_and(|timer| (&timer.entry.name, timer.at) == (name, *at))
        };
        let mut after = Vec::new();
        for (name, at) in before.iter().filter(|listed| !is_sending(listed)) {
            let mut found = self.timer(key, name)?;
            if found.as_ref().is_none_or(|timer| timer.at != *at) {
                self.visit_entries(key, |entry, stored: StoredEntry| {
                    if stored.due.is_some_and(|due| due.is_timer && due.at == *at) {
                        found = to_timer(entry, stored);
                    }
                })?;
            }
            after.extend(found.map(|timer| (timer.entry.name, timer.at)));
        }

        if after != before {
            let value = (!after.is_empty()).then(|| REARMED.encode(&after));
            self.change(&StateKey::rearmed(key), value.as_deref())?;
        }
        Ok(before.iter().any(is_sending))
    }

    /// Reads the list of a key's rearmed timers.
    fn rearmed(&mut self, key: &[u8]) -> Result<Vec<Listed>, ReadError> {
        Ok(REARMED.decode(self.get(&StateKey::rearmed(key))?.as_deref())?.unwrap_or_default())
    }
}
