//! An in-memory data directory with fault injection, for tests.
//!
//! It models the page cache and the disk separately: bytes reach the disk only when their file is
//! synced, and names only when their directory is. [`FaultyStorage::power_cut`] loses an arbitrary
//! subset of the unsynced pages, and tears pages in the middle. As on Linux, a failed sync marks
//! pages clean that never reached the disk. A test can also *hold* syncs, which blocks them until
//! they are released. A *site* is the place in the log's code that syncs.
//!
//! Faults depend only on a seed and the number of the operation, so that a run can be repeated.
//! Operations on preallocated files are not counted, since another thread does them at any time.

mod contents;
mod disk;
mod random;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::{Storage, StorageFile, StorageLock, SyncSite};
use disk::Disk;
use parking_lot::{Condvar, Mutex};

/// Fault-injecting storage. Clones share the same directory.
#[derive(Debug, Clone, Default)]
pub struct FaultyStorage {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    disk: Mutex<Disk>,
    /// Notified when a sync is held or released.
    syncs: Condvar,
}

impl Shared {
    /// Blocks a sync at `site` for as long as the test holds such syncs.
    fn pass_sync(&self, site: SyncSite) {
        let mut disk = self.disk.lock();
        if disk.held_site.is_some_and(|held| held != site) {
            return;
        }
        disk.waiting_syncs += 1;
        self.syncs.notify_all();
        while disk.hold_syncs {
            self.syncs.wait(&mut disk);
        }
        disk.waiting_syncs -= 1;
    }
}

impl FaultyStorage {
    /// An empty directory on a disk without faults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power cut and restart: the seed decides which unsynced data is lost. Open files
    /// become invalid, the lock is released, and planned faults are canceled, but disabled syncs
    /// stay disabled.
    pub fn power_cut(&self, seed: u64) {
        self.shared.disk.lock().power_cut(seed);
        self.release_syncs();
    }

    /// Simulates a restart of the process, in which the page cache survives. Otherwise like
    /// [`power_cut`](Self::power_cut).
    pub fn restart(&self) {
        self.shared.disk.lock().restart();
        self.release_syncs();
    }

    /// Makes the simulated machine crash at the `n`th modifying operation from now, where 1 is the
    /// next one. If that is a write, `seed` decides how much of it happens; any other has no
    /// effect. Everything then fails until [`power_cut`](Self::power_cut) or
    /// [`restart`](Self::restart).
    pub fn stop_at_operation(&self, n: u64, seed: u64) {
        let mut disk = self.shared.disk.lock();
        disk.stop_at = Some((disk.operations + n, seed));
    }

    /// Whether the simulated machine has crashed at a planned operation or sync.
    #[must_use]
    pub fn has_stopped(&self) -> bool {
        let disk = self.shared.disk.lock();
        disk.check_power(disk.generation).is_err()
    }

    /// Makes the simulated machine crash at the `n`th sync from now, where 1 is the next one.
    /// Everything then fails until [`power_cut`](Self::power_cut) or [`restart`](Self::restart).
    pub fn stop_at_sync(&self, n: u64) {
        let mut disk = self.shared.disk.lock();
        disk.stop_at_sync = Some(disk.syncs() + n);
    }

    /// Fails the `n`th sync from now with `EIO`, where 1 is the next one. Later syncs succeed, but
    /// do not write the pages that this one has dropped.
    pub fn fail_sync(&self, n: u64) {
        let mut disk = self.shared.disk.lock();
        disk.fail_sync = Some(disk.syncs() + n);
    }

    /// Makes all syncs at this site report success without any effect.
    pub fn switch_off(&self, site: SyncSite) {
        self.shared.disk.lock().switched_off.insert(site);
    }

    /// Makes all syncs of files report success without any effect.
    pub fn switch_off_data_syncs(&self) {
        self.shared.disk.lock().data_syncs_off = true;
    }

    /// Makes all syncs of directories report success without any effect.
    pub fn switch_off_dir_syncs(&self) {
        self.shared.disk.lock().dir_syncs_off = true;
    }

    /// Blocks all syncs from now on, until [`release_syncs`](Self::release_syncs) is called.
    pub fn hold_syncs(&self) {
        self.shared.disk.lock().hold_syncs = true;
    }

    /// Like [`hold_syncs`](Self::hold_syncs), but blocks only the syncs at one site.
    pub fn hold_syncs_at(&self, site: SyncSite) {
        let mut disk = self.shared.disk.lock();
        disk.hold_syncs = true;
        disk.held_site = Some(site);
    }

    /// Lets all held syncs proceed, and stops holding new ones.
    pub fn release_syncs(&self) {
        let mut disk = self.shared.disk.lock();
        disk.hold_syncs = false;
        disk.held_site = None;
        self.shared.syncs.notify_all();
    }

    /// Waits until a thread is blocked in a sync that is being held.
    pub fn wait_for_held_sync(&self) {
        let mut disk = self.shared.disk.lock();
        while disk.waiting_syncs == 0 || !disk.hold_syncs {
            self.shared.syncs.wait(&mut disk);
        }
    }

    /// Limits the total size of all files, beyond which writes fail with `ENOSPC`. `None` removes
    /// the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.shared.disk.lock().capacity = bytes;
    }

    /// Makes renames fail with `ENOSPC`, as in a full directory.
    pub fn reject_renames(&self, reject: bool) {
        self.shared.disk.lock().renames_rejected = reject;
    }

    /// The number of modifying operations so far, including syncs.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.shared.disk.lock().operations
    }

    /// How many syncs of files and directories were requested.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.shared.disk.lock().syncs()
    }

    /// How many syncs were requested at each site.
    #[must_use]
    pub fn syncs_by_site(&self) -> BTreeMap<SyncSite, u64> {
        self.shared.disk.lock().syncs.clone()
    }

    #[must_use]
    pub fn paths(&self) -> Vec<String> {
        self.shared.disk.lock().names.keys().cloned().collect()
    }

    /// The content of a file in the page cache; `None` if it is missing.
    #[must_use]
    pub fn contents(&self, path: &str) -> Option<Vec<u8>> {
        let disk = self.shared.disk.lock();
        let inode = disk.names.get(path)?;
        Some(disk.files[inode].read_all())
    }

    /// Replaces the content of a file durably, creating it and its directory if necessary.
    pub fn set_contents(&self, path: &str, bytes: &[u8]) {
        self.shared.disk.lock().set_contents(path, bytes);
    }

    /// Removes a file durably.
    pub fn erase(&self, path: &str) {
        let mut disk = self.shared.disk.lock();
        disk.names.remove(path);
        disk.durable_names.remove(path);
    }
}

impl Storage for FaultyStorage {
    fn place(&self) -> String {
        "the storage in memory".to_owned()
    }

    fn available(&self) -> io::Result<u64> {
        let disk = self.shared.disk.lock();
        disk.check_power(disk.generation)?;
        Ok(disk.available())
    }

    fn visit(&self, show: &mut dyn FnMut(&Path, u64)) {
        for path in self.paths() {
            let bytes = self.contents(&path).map_or(0, |bytes| bytes.len() as u64);
            show(Path::new(&path), bytes);
        }
    }

    fn lock(&self) -> io::Result<Box<dyn StorageLock>> {
        let mut disk = self.shared.disk.lock();
        disk.check_power(disk.generation)?;
        if disk.locked {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        disk.locked = true;
        let generation = disk.generation;
        Ok(Box::new(FaultyLock { shared: Arc::clone(&self.shared), generation }))
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        self.shared.disk.lock().create_dir(dir)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.shared.disk.lock().list(dir)
    }

    fn create(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        let mut disk = self.shared.disk.lock();
        let inode = disk.create(path)?;
        Ok(self.file(&disk, inode))
    }

    fn open(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        let disk = self.shared.disk.lock();
        let inode = disk.find(path)?;
        Ok(self.file(&disk, inode))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.shared.disk.lock().rename(from, to)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.shared.disk.lock().remove(path)
    }

    fn sync_dir(&self, dir: &str, site: SyncSite) -> io::Result<()> {
        self.shared.pass_sync(site);
        self.shared.disk.lock().sync_dir(dir, site)
    }
}

impl FaultyStorage {
    fn file(&self, disk: &Disk, inode: u64) -> Arc<dyn StorageFile> {
        let shared = Arc::clone(&self.shared);
        Arc::new(FaultyFile { shared, inode, generation: disk.generation })
    }
}

/// The directory's lock in one run of the process. Dropping it after a restart does not release the
/// new run's lock.
#[derive(Debug)]
struct FaultyLock {
    shared: Arc<Shared>,
    generation: u64,
}

impl StorageLock for FaultyLock {}

impl Drop for FaultyLock {
    fn drop(&mut self) {
        let mut disk = self.shared.disk.lock();
        if disk.generation == self.generation {
            disk.locked = false;
        }
    }
}

/// An open file, which becomes invalid at the next simulated restart or power cut.
#[derive(Debug)]
struct FaultyFile {
    shared: Arc<Shared>,
    inode: u64,
    generation: u64,
}

impl StorageFile for FaultyFile {
    fn bytes(&self) -> io::Result<u64> {
        let disk = self.shared.disk.lock();
        disk.check_power(self.generation)?;
        Ok(disk.files[&self.inode].bytes())
    }

    fn read_at(&self, position: u64, length: usize) -> io::Result<Vec<u8>> {
        let disk = self.shared.disk.lock();
        disk.check_power(self.generation)?;
        Ok(disk.files[&self.inode].read(position, length))
    }

    fn write_at(&self, parts: &[io::IoSlice<'_>], position: u64) -> io::Result<()> {
        let mut bytes = Vec::new();
        parts.iter().for_each(|part| bytes.extend_from_slice(part));
        let mut disk = self.shared.disk.lock();
        disk.check_power(self.generation)?;
        disk.write(self.inode, &bytes, position)
    }

    fn preallocate(&self, end: u64) -> io::Result<()> {
        let mut disk = self.shared.disk.lock();
        disk.check_power(self.generation)?;
        disk.preallocate(self.inode, end)
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        let mut disk = self.shared.disk.lock();
        disk.check_power(self.generation)?;
        disk.truncate(self.inode, bytes)
    }

    fn sync(&self, site: SyncSite) -> io::Result<()> {
        self.shared.pass_sync(site);
        let mut disk = self.shared.disk.lock();
        disk.check_power(self.generation)?;
        disk.sync(self.inode, site)
    }
}

#[cfg(test)]
mod tests;
