//! A list per key. Its elements are `NAME/NUMBER`, from 1, and the entry `NAME` has their range.
//!
//! Removing elements moves the start of that range. The timer `NAME/sweep` deletes the entries that one
//! call cannot.

use std::marker::PhantomData;
use std::panic::Location;
use std::time::Duration;

use super::codec::{decode_entry, load, store};
use super::name::Owner;
use super::typed::Ttl;
use super::{Codec, Due, Entry, TimeDomain, Timer, as_ms, keyed};
use crate::{Result, Verdict};

/// The most entries that one call deletes. With the longest key, that is about half of its changes.
const STEP_ENTRIES_MAX: usize = 256;
/// A call stops deleting once it has read this many bytes.
const STEP_BYTES_MAX: usize = 4 << 20;
const SWEEP: &str = "sweep";

/// The numbers of the last elements that were deleted, removed and added, and when the last expires.
struct Head {
    deleted: u64,
    removed: u64,
    last: u64,
    expiry_ms: u64,
}

/// A list for each record key. Each element is an entry, so the cost of adding one does not depend on
/// the list's length.
///
/// ```
/// use logmill_module::{prelude::*, stream::*};
///
/// const CART: ListState<String> = ListState::new("cart");
///
/// fn handle(message: Message) -> Result<Verdict> {
///     if message.topic == "items" {
///         CART.push(&message.text()?.to_owned())?;
///         return Ok(Verdict::done([]));
///     }
///     let items = CART.to_vec()?;
///     CART.clear()?;
///     Ok(Verdict::done([Output::new().value(items.join(", "))]))
/// }
///
/// fn on_timer(timer: Timer) -> Result<Verdict> {
///     CART.resume(&timer)
/// }
/// ```
///
/// Removed elements leave the list at once, but one call deletes at most 256 entries or 4 MiB. The rest
/// follows in timers, so **pass the list's timers to [`resume`](Self::resume)**.
#[derive(Debug)]
pub struct ListState<T> {
    owner: Owner,
    ttl: Ttl,
    element: PhantomData<fn(T) -> T>,
}

impl<T: Codec> ListState<T> {
    /// Declares a list whose elements are kept until they are removed.
    ///
    /// # Panics
    /// If the name contains `/`.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self { owner: Owner::new(name), ttl: Ttl(None), element: PhantomData }
    }

    /// Makes each element expire, as [`ValueState::ttl`](super::ValueState::ttl) does, but not before
    /// those that precede it. So a list that an earlier version began without one keeps all elements.
    #[must_use]
    pub const fn ttl(mut self, domain: TimeDomain, ttl: Duration) -> Self {
        self.ttl = Ttl(Some((domain, as_ms(ttl))));
        self
    }

    /// Appends an element.
    #[track_caller]
    pub fn push(&self, value: &T) -> Result<()> {
        let mut head = self.head()?;
        // An expiry of 0 is none: a list that has a permanent element stays permanent.
        let due = self.ttl.due().filter(|_| head.last == 0 || head.expiry_ms > 0);
        head.expiry_ms = due.map_or(0, |due| due.at_ms.max(head.expiry_ms).max(1));
        head.last += 1;
        store(&self.owner.name("", &head.last), value, self.expiry(&head))?;
        self.set_head(&head)
    }

    /// Returns the number of elements, without reading them all.
    #[track_caller]
    pub fn len(&self) -> Result<u64> {
        let Head { removed, last, .. } = self.head()?;
        match self.entries(removed, last).next() {
            Some(first) => Ok(last + 1 - self.owner.require_key::<u64>("", &first.name)?),
            None => Ok(0),
        }
    }

    /// Returns whether the list has no elements.
    #[track_caller]
    pub fn is_empty(&self) -> Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Iterates over the elements, oldest first. It reads pages as it goes, within the limits of the call.
    #[track_caller]
    pub fn iter(&self) -> impl Iterator<Item = Result<T>> + use<T> {
        let caller = Location::caller();
        let head = self.head();
        let entries = head.as_ref().ok().map(|head| self.entries(head.removed, head.last));
        let elements = entries.into_iter().flatten().map(move |entry| {
            decode_entry(&entry.name, &entry.value).map_err(|error| error.or_at(caller))
        });
        head.err().map(Err).into_iter().chain(elements)
    }

    /// Reads all elements into memory.
    #[track_caller]
    pub fn to_vec(&self) -> Result<Vec<T>> {
        self.iter().collect()
    }

    /// Removes all but the newest `count` elements.
    #[track_caller]
    pub fn keep_last(&self, count: u64) -> Result<()> {
        let head = self.head()?;
        let removed = head.last.saturating_sub(count);
        if removed <= head.removed {
            return Ok(());
        }
        self.delete_removed(Head { removed, ..head }, None)
    }

    /// Removes all elements.
    #[track_caller]
    pub fn clear(&self) -> Result<()> {
        self.keep_last(0)
    }

    /// Whether this list set the timer.
    #[must_use]
    pub fn owns(&self, timer: &Timer) -> bool {
        self.owner.owns(timer)
    }

    /// Continues to delete the entries of removed elements, and returns done.
    ///
    /// # Errors
    /// Also if it does not [own](Self::owns) the timer.
    #[track_caller]
    pub fn resume(&self, timer: &Timer) -> Result<Verdict> {
        self.owner.require_key::<String>(SWEEP, &timer.name)?;
        self.delete_removed(self.head()?, Some(timer.at_ms))?;
        Ok(Verdict::done([]))
    }

    #[track_caller]
    fn delete_removed(&self, mut head: Head, timer_ms: Option<u64>) -> Result<()> {
        let mut bytes = 0;
        for (count, entry) in self.entries(head.deleted, head.removed).enumerate() {
            if count == STEP_ENTRIES_MAX || bytes >= STEP_BYTES_MAX {
                head.deleted = self.owner.require_key::<u64>("", &entry.name)? - 1;
                keyed::set(&self.owner.prefix(SWEEP), "", Some(Due::next_step(timer_ms)));
                return self.set_head(&head);
            }
            bytes += entry.value.len();
            keyed::delete(&entry.name);
        }
        if head.removed == head.last {
            keyed::delete(self.owner.0);
            return Ok(());
        }
        self.set_head(&Head { deleted: head.removed, ..head })
    }

    fn entries(&self, after: u64, last: u64) -> impl Iterator<Item = Entry> + use<T> {
        keyed::between(
            self.owner.prefix(""),
            self.owner.name("", &after),
            self.owner.name("", &(last + 1)),
        )
    }

    fn expiry(&self, head: &Head) -> Option<Due> {
        let (domain, _) = self.ttl.0.filter(|_| head.expiry_ms > 0)?;
        Some(Due::expiry(domain, head.expiry_ms))
    }

    #[track_caller]
    fn head(&self) -> Result<Head> {
        let (deleted, removed, last, expiry_ms) = load(self.owner.0)?.unwrap_or_default();
        Ok(Head { deleted, removed, last, expiry_ms })
    }

    #[track_caller]
    fn set_head(&self, head: &Head) -> Result<()> {
        store(
            self.owner.0,
            &(head.deleted, head.removed, head.last, head.expiry_ms),
            self.expiry(head),
        )
    }
}
