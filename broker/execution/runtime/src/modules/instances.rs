//! Keeps the module instances of lanes, routers and filters between their jobs, within a part of
//! the machine's memory.
//!
//! A *job* is a piece of work on a worker thread. Each instance is *charged* the memory that it
//! uses. Losing an instance costs only time, since the next job creates another. So the cache
//! evicts by size times idle time: neither large nor unused instances keep a small, busy one out.

use std::any::Any;
use std::collections::HashMap;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use logmill_wasm::Instance;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::handler::Handler;
use crate::limits::{IDLE_INSTANCES_MAX, INSTANCES_MAX, INSTANCES_MEMORY_PART};

/// The instance cache that all shards of the process share.
static CACHE: LazyLock<Arc<InstanceCache>> = LazyLock::new(|| {
    InstanceCache::new(logmill_platform::current().memory_bytes() / INSTANCES_MEMORY_PART)
});

/// A module instance that can be cached.
pub(crate) trait Cached: Any + Send {
    /// Returns the memory to charge for the instance, in bytes. See [`Instance::footprint`].
    fn footprint(&self) -> u64;
}

impl Cached for Instance {
    fn footprint(&self) -> u64 {
        Self::footprint(self)
    }
}

impl Cached for Box<dyn Handler> {
    fn footprint(&self) -> u64 {
        Handler::footprint(&**self)
    }
}

/// A cache of module instances that together use at most `bytes_max` bytes.
pub(crate) struct InstanceCache {
    bytes_max: u64,
    /// The ID of the next slot that is created.
    next_id: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The cached instances, by the IDs of their slots.
    entries: HashMap<u64, Entry>,
    /// The bytes that are charged for all entries.
    bytes: u64,
    /// The bytes that are charged for the entries whose instances are in use, and so cannot be
    /// evicted.
    taken_bytes: u64,
    /// The number of insertions so far, which serves as a measure of time.
    clock: u64,
}

struct Entry {
    /// The cached instance; `None` while a job uses it.
    instance: Option<Box<dyn Any + Send>>,
    /// The bytes that are charged for the instance.
    bytes: u64,
    /// The value of the cache's `clock` when the instance was last put back.
    used: u64,
}

/// A place for one instance in the cache, which may evict that instance at any time. Dropping the
/// slot drops its instance.
pub(crate) struct InstanceSlot<T> {
    cache: Arc<InstanceCache>,
    id: u64,
    instance: PhantomData<fn() -> T>,
}

/// The instances of one module version that no job is using. All its lanes or batches share them,
/// so a version has only as many instances as it has had jobs at once.
///
/// Starting an instance runs `init`, including the top-level code of a Python or TypeScript module,
/// which can take seconds. If each waiting lane started its own, they would compete for the cores,
/// and all finish late. So lanes start one instance at a time, and the others use whichever is free
/// first.
pub(crate) struct IdleInstances<T> {
    cache: Arc<InstanceCache>,
    /// The slots of the idle instances, with the most recently used one last.
    slots: Mutex<Vec<InstanceSlot<T>>>,
    /// Whether a job is starting an instance, and so holds the [`StartPermit`].
    is_starting: AtomicBool,
    /// Notified when an instance becomes idle, and when a start ends.
    changed: Notify,
}

/// The exclusive right to start an instance of a version. Drop it when the start has succeeded or
/// failed.
pub(crate) struct StartPermit<'a, T>(&'a IdleInstances<T>);

impl<T> Drop for StartPermit<'_, T> {
    fn drop(&mut self) {
        self.0.is_starting.store(false, Ordering::Release);
        self.0.changed.notify_waiters();
    }
}

impl<T> IdleInstances<T> {
    pub(crate) fn new(cache: Arc<InstanceCache>) -> Self {
        Self {
            cache,
            slots: Mutex::default(),
            is_starting: AtomicBool::new(false),
            changed: Notify::new(),
        }
    }

    /// Returns the right to start an instance, or `None` while another job has it.
    pub(crate) fn try_start(&self) -> Option<StartPermit<'_, T>> {
        let was_starting = self.is_starting.swap(true, Ordering::AcqRel);
        if was_starting { None } else { Some(StartPermit(self)) }
    }

    /// Whether a job could take an idle instance or start one, unless another job does so first.
    pub(crate) fn is_available(&self) -> bool {
        !self.is_starting.load(Ordering::Acquire) || !self.slots.lock().is_empty()
    }

    /// Waits until an instance [is available](Self::is_available).
    pub(crate) async fn wait_until_available(&self) {
        loop {
            // Created before the check, so that no notification is missed.
            let changed = self.changed.notified();
            if self.is_available() {
                return;
            }
            changed.await;
        }
    }
}

impl<T> Default for IdleInstances<T> {
    /// Creates an empty set of instances in the cache of the process.
    fn default() -> Self {
        Self::new(Arc::clone(&CACHE))
    }
}

impl<T: Cached> IdleInstances<T> {
    /// Takes the instance that was used last, whose memory is most likely in the processor's
    /// caches. The instance is `None` if none is idle, or if it was evicted. Pass the slot to
    /// [`put`](Self::put).
    pub(crate) fn take(&self) -> (InstanceSlot<T>, Option<T>) {
        let slot = self.slots.lock().pop().unwrap_or_else(|| self.new_slot());
        let instance = slot.take();
        (slot, instance)
    }

    /// Returns an empty slot, for a job that starts an instance although others may be idle.
    pub(crate) fn new_slot(&self) -> InstanceSlot<T> {
        self.cache.slot()
    }

    /// Keeps an instance in its `slot` for the next job, if there is room. If `instance` is `None`,
    /// frees the slot.
    pub(crate) fn put(&self, slot: InstanceSlot<T>, instance: Option<T>) {
        let Some(instance) = instance else { return };
        slot.put(Some(instance));
        let mut idle = self.slots.lock();
        if idle.len() < IDLE_INSTANCES_MAX {
            idle.push(slot);
        }
        drop(idle);
        self.changed.notify_waiters();
    }
}

impl InstanceCache {
    pub(crate) fn new(bytes_max: u64) -> Arc<Self> {
        Arc::new(Self { bytes_max, next_id: AtomicU64::new(0), state: Mutex::default() })
    }

    pub(crate) fn slot<T>(self: &Arc<Self>) -> InstanceSlot<T> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        InstanceSlot { cache: Arc::clone(self), id, instance: PhantomData }
    }
}

impl State {
    fn remove(&mut self, id: u64) -> Option<Entry> {
        let entry = self.entries.remove(&id)?;
        self.bytes -= entry.bytes;
        if entry.instance.is_none() {
            self.taken_bytes -= entry.bytes;
        }
        Some(entry)
    }

    /// Removes the idle entry with the largest product of size and idle time; `None` if no entry is
    /// idle.
    fn evict(&mut self) -> Option<Entry> {
        let idle = self.entries.iter().filter(|(_, entry)| entry.instance.is_some());
        let (id, _) = idle.max_by_key(|(_, entry)| {
            u128::from(entry.bytes) * u128::from(self.clock - entry.used)
        })?;
        self.remove(*id)
    }
}

impl<T> Default for InstanceSlot<T> {
    fn default() -> Self {
        CACHE.slot()
    }
}

impl<T: Cached> InstanceSlot<T> {
    /// Takes the instance, unless it was evicted. It stays charged until the next
    /// [`put`](Self::put).
    pub(crate) fn take(&self) -> Option<T> {
        let state = &mut *self.cache.state.lock();
        let entry = state.entries.get_mut(&self.id)?;
        let instance = entry.instance.take()?;
        state.taken_bytes += entry.bytes;
        instance.downcast().ok().map(|instance| *instance)
    }

    /// Puts an instance into the slot, and evicts others to make room. Drops the instance instead
    /// if it would leave no room for smaller ones. `None` empties the slot.
    ///
    /// Call this before the job ends, because that releases the memory by which the instance has
    /// grown.
    pub(crate) fn put(&self, instance: Option<T>) {
        let bytes_max = self.cache.bytes_max;
        // The removed instances are dropped after the lock is released, since unmapping memory is
        // slow.
        let mut removed = Vec::new();
        let mut state = self.cache.state.lock();
        removed.extend(state.remove(self.id).and_then(|entry| entry.instance));
        let Some(instance) = instance else { return };

        let bytes = instance.footprint().max(bytes_max / INSTANCES_MAX).max(1);
        let instance: Box<dyn Any + Send> = Box::new(instance);
        if state.taken_bytes + bytes + bytes / 8 > bytes_max {
            return removed.push(instance);
        }

        state.clock += 1;
        state.bytes += bytes;
        while state.bytes > bytes_max
            && let Some(evicted) = state.evict()
        {
            removed.extend(evicted.instance);
        }
        let used = state.clock;
        state.entries.insert(self.id, Entry { instance: Some(instance), bytes, used });
    }
}

impl<T> Drop for InstanceSlot<T> {
    fn drop(&mut self) {
        // The instance is dropped after the lock is released.
        let _removed = self.cache.state.lock().remove(self.id);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    impl Cached for u64 {
        fn footprint(&self) -> u64 {
            *self
        }
    }

    #[test]
    fn large_instances_evict_each_other_before_a_small_one() {
        let cache = InstanceCache::new(100);
        let [small, first, second] = [(); 3].map(|()| cache.slot::<u64>());
        small.put(Some(1));
        first.put(Some(60));
        second.put(Some(60));
        assert_eq!([small.take(), first.take(), second.take()], [Some(1), None, Some(60)]);
        first.put(Some(60));
        assert_eq!(first.take(), None, "an instance that is in use stays charged");
        drop(second);
        first.put(Some(60));
        assert_eq!(first.take(), Some(60));
    }

    #[test]
    fn jobs_in_sequence_share_an_instance_and_concurrent_ones_do_not() {
        let idle = IdleInstances::<u64>::new(InstanceCache::new(100));
        let (slot, none) = idle.take();
        assert_eq!(none, None);
        idle.put(slot, Some(7));
        let [(_first, instance), (_second, concurrent)] = [idle.take(), idle.take()];
        assert_eq!((instance, concurrent), (Some(7), None));
    }

    #[test]
    fn a_job_waits_for_a_start_to_end_or_for_an_idle_instance() {
        let idle = IdleInstances::<u64>::new(InstanceCache::new(100));
        let permit = idle.try_start().unwrap();
        assert!(idle.try_start().is_none());
        let mut waiting = Box::pin(idle.wait_until_available());
        assert_eq!((&mut waiting).now_or_never(), None);
        idle.put(idle.take().0, Some(7));
        assert_eq!(waiting.now_or_never(), Some(()));

        let _taken = idle.take();
        let mut waiting = Box::pin(idle.wait_until_available());
        assert_eq!((&mut waiting).now_or_never(), None);
        drop(permit);
        assert_eq!(waiting.now_or_never(), Some(()));
        assert!(idle.try_start().is_some());
    }

    #[test]
    fn the_number_of_instances_is_limited_and_the_unused_one_goes() {
        let cache = InstanceCache::new(1 << 40);
        let slots = Vec::from_iter((0..=INSTANCES_MAX).map(|_| cache.slot::<u64>()));
        slots.iter().for_each(|slot| slot.put(Some(1)));
        assert_eq!(slots[0].take(), None);
        assert!(slots[1..].iter().all(|slot| slot.take().is_some()));
    }
}
