//! Typed state for each record key of a stream module: a single value, or a sorted map.
//!
//! Each value is stored as one *entry*, which may have a *due time* at which it expires or fires as
//! a timer.

use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};
use std::panic::Location;
use std::time::Duration;

use super::codec::{decode_entry, load, store};
use super::name::Owner;
use super::{Codec, Due, Entry, MapKey, TimeDomain, Timer, as_ms, keyed, layout};
use crate::Result;

/// The time to live of a state's entries: its clock and its length in milliseconds, or `None` if
/// the entries never expire.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ttl(pub(super) Option<(TimeDomain, u64)>);

impl Ttl {
    /// Returns the expiry of an entry that is written now, or `None` if there is no time to live.
    pub(super) fn due(self) -> Option<Due> {
        let (domain, ms) = self.0?;
        // An out-of-order record must not write an entry that has already expired.
        let from_ms = domain.time_ms().max(domain.clock_ms());
        Some(Due::expiry(domain, from_ms.saturating_add(ms)))
    }

    /// Changes the value of the entry `name`, or the default if it has none. Stores the result with
    /// a renewed time to live, and returns it.
    #[track_caller]
    fn update<T: Codec + Default>(self, name: &str, change: impl FnOnce(&mut T)) -> Result<T> {
        let mut value = load(name)?.unwrap_or_default();
        change(&mut value);
        store(name, &value, self.due())?;
        Ok(value)
    }
}

/// One value for each record key.
///
/// ```
/// use logmill_module::{prelude::*, stream::*};
///
/// const TOP: ValueState<Vec<u64>> =
///     ValueState::new("top").ttl(TimeDomain::Event, Duration::from_secs(3600));
///
/// /// Reports the three highest bids of each auction.
/// fn handle(message: Message) -> Result<Verdict> {
///     let price = message.text()?.parse()?;
///     let top = TOP.update(|top| {
///         top.insert(top.partition_point(|other| *other >= price), price);
///         top.truncate(3);
///     })?;
///     Ok(Verdict::done([Output::new().value(format!("{top:?}"))]))
/// }
/// ```
#[derive(Debug)]
pub struct ValueState<T> {
    owner: Owner,
    ttl: Ttl,
    value: PhantomData<fn(T) -> T>,
}

impl<T: Codec> ValueState<T> {
    /// Declares a value that is kept until it is deleted.
    ///
    /// # Panics
    /// If the name contains `/`.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self { owner: Owner::new(name), ttl: Ttl(None), value: PhantomData }
    }

    /// Makes the value expire this long after it was last written. In event time, that counts from the
    /// time of the record that wrote it, or from the watermark if that is later.
    #[must_use]
    pub const fn ttl(mut self, domain: TimeDomain, ttl: Duration) -> Self {
        self.ttl = Ttl(Some((domain, as_ms(ttl))));
        self
    }

    #[inline]
    #[track_caller]
    fn declare(&self) -> Result<()> {
        layout::declare(self.owner, [0; 3], |layout| {
            layout.add("kind", "value");
            T::describe(layout, "value");
        })
    }

    /// Returns the value of the current record key, or `None` if it has none.
    #[track_caller]
    pub fn get(&self) -> Result<Option<T>> {
        self.declare()?;
        load(self.owner.0)
    }

    /// Sets the value of the current record key. This restarts the time to live, and replaces any
    /// timer.
    #[track_caller]
    pub fn set(&self, value: &T) -> Result<()> {
        self.declare()?;
        store(self.owner.0, value, self.ttl.due())
    }

    /// Sets the value of the current record key, with this timer or expiry instead of the time to
    /// live.
    #[track_caller]
    pub fn set_until(&self, value: &T, due: Due) -> Result<()> {
        self.declare()?;
        store(self.owner.0, value, Some(due))
    }

    /// Changes the value, or the default if there is none; then [sets](Self::set) and returns it.
    #[track_caller]
    pub fn update(&self, change: impl FnOnce(&mut T)) -> Result<T>
    where
        T: Default,
    {
        self.declare()?;
        self.ttl.update(self.owner.0, change)
    }

    /// Removes the value, which cancels its timer.
    pub fn delete(&self) {
        keyed::delete(self.owner.0);
    }

    /// Returns whether this state set the timer.
    #[must_use]
    pub fn owns(&self, timer: &Timer) -> bool {
        self.owner.owns(timer)
    }

    /// Returns the value that was stored with a timer by [`set_until`](Self::set_until).
    ///
    /// # Errors
    /// If this state does not [own](Self::owns) the timer, or the value cannot be decoded.
    #[track_caller]
    pub fn fired(&self, timer: &Timer) -> Result<T> {
        self.declare()?;
        let value = (timer.name == self.owner.0).then_some(&timer.value);
        decode_entry(&timer.name, self.owner.require(&timer.name, value)?)
    }
}

/// A sorted map for each record key. Each of its values is an entry with its own due time, so the cost
/// of an access does not depend on the map's size.
///
/// ```
/// use logmill_module::{prelude::*, stream::*};
///
/// const DAY_MS: u64 = 86_400_000;
/// const KEEP: Duration = Duration::from_millis(2 * DAY_MS);
/// const SEEN: MapState<(u64, String), ()> = MapState::new("seen").ttl(TimeDomain::Event, KEEP);
/// const USERS: MapState<u64, u64> = MapState::new("users").ttl(TimeDomain::Event, KEEP);
///
/// /// Reports the number of distinct users of each page and day.
/// fn handle(message: Message) -> Result<Verdict> {
///     let day = keyed::event_time_ms() / DAY_MS;
///     let is_new = SEEN.set_if_absent(&(day, message.text()?.to_owned()), &())?;
///     let users = USERS.update(&day, |users| *users += u64::from(is_new))?;
///     Ok(Verdict::done([Output::new().value(users.to_string())]))
/// }
/// ```
#[derive(Debug)]
pub struct MapState<K, V> {
    owner: Owner,
    ttl: Ttl,
    entry: PhantomData<fn(K, V) -> V>,
}

impl<K: MapKey, V: Codec> MapState<K, V> {
    /// Declares a map whose values are kept until they are deleted.
    ///
    /// # Panics
    /// If the name contains `/`.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self { owner: Owner::new(name), ttl: Ttl(None), entry: PhantomData }
    }

    /// Makes each value expire this long after it was last written, counted as in
    /// [`ValueState::ttl`].
    #[must_use]
    pub const fn ttl(mut self, domain: TimeDomain, ttl: Duration) -> Self {
        self.ttl = Ttl(Some((domain, as_ms(ttl))));
        self
    }

    #[inline]
    #[track_caller]
    fn declare(&self) -> Result<()> {
        layout::declare(self.owner, [0; 3], |layout| {
            layout.add("kind", "map");
            K::describe(layout, "key");
            V::describe(layout, "value");
        })
    }

    /// Returns the value of a map key, or `None` if the map lacks the key.
    #[track_caller]
    pub fn get(&self, key: &K) -> Result<Option<V>> {
        self.declare()?;
        load(&self.owner.name("", key))
    }

    /// Sets the value of a map key. This restarts its time to live, and replaces any timer.
    #[track_caller]
    pub fn set(&self, key: &K, value: &V) -> Result<()> {
        self.declare()?;
        store(&self.owner.name("", key), value, self.ttl.due())
    }

    /// Sets the value of a map key, with this timer or expiry instead of the time to live.
    #[track_caller]
    pub fn set_until(&self, key: &K, value: &V, due: Due) -> Result<()> {
        self.declare()?;
        store(&self.owner.name("", key), value, Some(due))
    }

    /// [Sets](Self::set) a key unless it has a value, and returns whether it did.
    #[track_caller]
    pub fn set_if_absent(&self, key: &K, value: &V) -> Result<bool> {
        self.declare()?;
        let name = self.owner.name("", key);
        let is_absent = keyed::get(&name).is_none();
        if is_absent {
            store(&name, value, self.ttl.due())?;
        }
        Ok(is_absent)
    }

    /// Changes the value of a key, or the default if there is none; then [sets](Self::set) and returns it.
    #[track_caller]
    pub fn update(&self, key: &K, change: impl FnOnce(&mut V)) -> Result<V>
    where
        V: Default,
    {
        self.declare()?;
        self.ttl.update(&self.owner.name("", key), change)
    }

    /// Removes a key, which cancels its timer.
    pub fn delete(&self, key: &K) {
        keyed::delete(&self.owner.name("", key));
    }

    /// Iterates over all keys and values, in ascending order.
    #[track_caller]
    pub fn iter(&self) -> impl Iterator<Item = Result<(K, V)>> + use<K, V> {
        self.range(..)
    }

    /// Iterates over a range of keys, in ascending order. It reads pages as it goes, within the
    /// time and memory limits of the handler call.
    #[track_caller]
    pub fn range<R: RangeBounds<K>>(
        &self,
        range: R,
    ) -> impl Iterator<Item = Result<(K, V)>> + use<K, V, R> {
        let owner = self.owner;
        let caller = Location::caller();
        let rejection = self.declare().err();
        let start = range.start_bound().map(|key| owner.name("", key));
        let end = range.end_bound().map(|key| owner.name("", key));

        // A scan begins after a name, so an included start needs a read of its own.
        let (first, after) = match start {
            Bound::Unbounded => (None, None),
            Bound::Excluded(name) => (None, Some(name)),
            Bound::Included(name) => {
                (keyed::get(&name).map(|value| Entry { name: name.clone(), value }), Some(name))
            }
        };

        let entries = first.into_iter().chain(keyed::paged(owner.prefix(""), after));
        let names = (Bound::Unbounded, end);
        let is_declared = rejection.is_none();
        let pairs = entries
            .take_while(move |entry| is_declared && names.contains(&entry.name))
            .map(move |entry| decode_pair(owner, &entry.name, &entry.value))
            .map(move |pair| pair.map_err(|error| error.or_at(caller)));
        rejection.map(Err).into_iter().chain(pairs)
    }

    /// Returns whether this map set the timer.
    #[must_use]
    pub fn owns(&self, timer: &Timer) -> bool {
        self.owner.owns(timer)
    }

    /// Returns the map key and the value that were stored with a timer by
    /// [`set_until`](Self::set_until).
    ///
    /// # Errors
    /// If this map does not [own](Self::owns) the timer, or the value cannot be decoded.
    #[track_caller]
    pub fn fired(&self, timer: &Timer) -> Result<(K, V)> {
        self.declare()?;
        decode_pair(self.owner, &timer.name, &timer.value)
    }
}

#[track_caller]
fn decode_pair<K: MapKey, V: Codec>(owner: Owner, name: &str, value: &[u8]) -> Result<(K, V)> {
    Ok((owner.require_key("", name)?, decode_entry(name, value)?))
}
