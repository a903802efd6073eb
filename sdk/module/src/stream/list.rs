//! A list for each record key, in the state of a stream module.
//!
//! Each element is the entry `NAME/NUMBER`, numbered from 1. The entry `NAME` is the list's *head*,
//! which has the range of the numbers in use.
//!
//! *Removing* elements only moves the start of that range. Their entries are *deleted* afterwards,
//! as many as one handler call may, and the rest by the timer `NAME/sweep`.

use std::marker::PhantomData;
use std::panic::Location;
use std::time::Duration;

use super::codec::{decode_entry, load, store};
use super::name::Owner;
use super::typed::Ttl;
use super::{Codec, Due, Entry, TimeDomain, Timer, as_ms, keyed, layout};
use crate::{Result, Verdict};

/// The most entries that one handler call deletes. With the longest record key, that is about half
/// of the broker's limit on the state changes of a handler call.
const STEP_ENTRIES_MAX: usize = 256;
/// A handler call stops deleting entries once their values add up to this many bytes, since it has
/// to read them.
const STEP_BYTES_MAX: usize = 4 << 20;
/// The part after `NAME/` in the name of the timer that continues to delete entries.
const SWEEP: &str = "sweep";

/// The bookkeeping of a list, in which `deleted <= removed <= last`.
struct Head {
    /// The number of the last element whose entry has been deleted, or 0.
    deleted: u64,
    /// The number of the last element that has been removed from the list, or 0.
    removed: u64,
    /// The number of the last element that has been added, or 0.
    last: u64,
    /// The time at which the last element and the head expire, or 0 if they never do.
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
/// Removed elements leave the list at once, but one handler call deletes at most 256 entries or 4
/// MiB. The rest follows in timers, so **pass the list's timers to [`resume`](Self::resume)**.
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

    /// Makes each element expire this long after it was added, counted as in
    /// [`ValueState::ttl`](super::ValueState::ttl).
    ///
    /// An element never expires before the elements that precede it. So a list that an earlier
    /// version of the module began without a time to live keeps all its elements.
    #[must_use]
    pub const fn ttl(mut self, domain: TimeDomain, ttl: Duration) -> Self {
        self.ttl = Ttl(Some((domain, as_ms(ttl))));
        self
    }

    /// Appends an element to the list of the current key.
    #[track_caller]
    pub fn push(&self, value: &T) -> Result<()> {
        let mut head = self.head()?;
        // A list that has a permanent element stays permanent.
        let is_permanent = head.last > 0 && head.expiry_ms == 0;
        head.expiry_ms = match self.ttl.due() {
            Some(due) if !is_permanent => due.at_ms.max(head.expiry_ms).max(1),
            _ => 0,
        };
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

    /// Iterates over the elements, oldest first. It reads pages as it goes, within the time and
    /// memory limits of the handler call.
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

    /// Reads all elements into memory, oldest first.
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

    /// Returns whether this list set the timer.
    #[must_use]
    pub fn owns(&self, timer: &Timer) -> bool {
        self.owner.owns(timer)
    }

    /// Continues to delete the entries of removed elements, and returns done.
    ///
    /// # Errors
    /// If this list does not [own](Self::owns) the timer, or its stored state is invalid.
    #[track_caller]
    pub fn resume(&self, timer: &Timer) -> Result<Verdict> {
        self.owner.require_key::<String>(SWEEP, &timer.name)?;
        self.delete_removed(self.head()?, Some(timer.at_ms))?;
        Ok(Verdict::done([]))
    }

    /// Deletes as many entries of removed elements as one handler call may, sets a timer for the
    /// rest, and stores the head. If such a timer is being handled, `timer_ms` is its due time.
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

    /// Iterates over the entries of the elements whose numbers are greater than `after`, and at
    /// most `last`.
    fn entries(&self, after: u64, last: u64) -> impl Iterator<Item = Entry> + use<T> {
        keyed::between(
            self.owner.prefix(""),
            self.owner.name("", &after),
            self.owner.name("", &(last + 1)),
        )
    }

    /// Returns the due time for the head and for a new element, or `None` if the list is permanent.
    fn expiry(&self, head: &Head) -> Option<Due> {
        let (domain, _) = self.ttl.0?;
        if head.expiry_ms == 0 {
            return None;
        }
        Some(Due::expiry(domain, head.expiry_ms))
    }

    #[track_caller]
    fn head(&self) -> Result<Head> {
        // Each method begins with the head, so none reads an element without this.
        layout::declare(self.owner, [0; 3], |layout| {
            layout.add("kind", "list");
            T::describe(layout, "value");
        })?;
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
