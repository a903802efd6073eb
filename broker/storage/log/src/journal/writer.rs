//! The writer: one thread that makes entries durable, then visible, then acknowledged.
//!
//! It uses group commit: after each sync, it writes everything that is queued as one *group*, and
//! syncs once. The longer a sync takes, the more entries share the next one. On a fast disk,
//! concurrent callers also wait briefly for each other (`pacing.rs`). After a failure, nothing is
//! acknowledged or synced again.
//!
//! A commit is *proven* once a later entry on disk states that it was durable. Recovery needs that
//! proof to distinguish corruption from a torn write. The proof is either the header of a later
//! commit or a *control entry*, which has no batches: a *checkpoint* when the journal is idle, or
//! the *seal* that ends a file. CSN stands for commit sequence number.

mod current;
mod group;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use logmill_model::{Csn, DiskLevel};
use logmill_task::OnPanic;

use super::active_file::{ActiveFile, FileStart};
use super::pacing::Pacer;
use super::preallocate::{FilePool, Preallocator};
use super::queue::{Pending, Queue, Work};
use super::tail::TailRing;
use crate::files::EntryLocation;
use crate::format::{CommitInfo, ENTRY_HEADER_BYTES, EntryHeader, Kind, SealReason, StartIdentity};
use crate::read::VisibleLog;
use crate::storage::{Storage, StorageLock, SyncSite};
use crate::{Error, Settings};
pub(crate) use current::CurrentFile;
use group::Group;

/// The state that recovery passes to the writer.
#[derive(Debug)]
pub(crate) struct WriterStart {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) settings: Settings,
    pub(crate) visible: Arc<VisibleLog>,
    pub(crate) identity: StartIdentity,
    pub(crate) current: CurrentFile,
    /// The newest commit in the log.
    pub(crate) newest: CommitInfo,
    /// The CSN of the newest proven commit.
    pub(crate) proven: Csn,
    pub(crate) preallocator: Preallocator,
    /// The exclusive lock on the data directory.
    pub(crate) lock: Box<dyn StorageLock>,
}

/// The state of the writer thread.
pub(crate) struct Writer {
    queue: Arc<Queue>,
    storage: Arc<dyn Storage>,
    settings: Settings,
    /// The readers' view of the log, to which durable entries are published.
    visible: Arc<VisibleLog>,
    identity: StartIdentity,
    current: CurrentFile,
    /// The newest commit that was given a position in a file, whether it is durable yet or not.
    newest: CommitInfo,
    /// The CSN of the newest commit that a later durable entry proves durable.
    proven: Csn,
    /// The entries that were taken from the queue and are not yet acknowledged, oldest first.
    in_flight: VecDeque<Pending>,
    /// The buffer for the next write, which is reused between groups.
    group: Group,
    pacer: Pacer,
    tail: TailRing,
    /// The thread that preallocates journal files. It must be dropped before `_lock`, since it
    /// creates files in the directory.
    preallocator: Preallocator,
    /// The exclusive lock on the data directory, held until the writer exits.
    _lock: Box<dyn StorageLock>,
}

impl Writer {
    pub(crate) fn new(start: WriterStart, queue: Arc<Queue>) -> Self {
        Self {
            queue,
            tail: TailRing::new(start.settings.tail_bytes),
            storage: start.storage,
            settings: start.settings,
            visible: start.visible,
            identity: start.identity,
            current: start.current,
            newest: start.newest,
            proven: start.proven,
            in_flight: VecDeque::new(),
            group: Group::default(),
            pacer: Pacer::default(),
            preallocator: start.preallocator,
            _lock: start.lock,
        }
    }

    pub(crate) fn queue(&self) -> Arc<Queue> {
        Arc::clone(&self.queue)
    }

    pub(crate) fn pool(&self) -> Arc<FilePool> {
        Arc::clone(self.preallocator.pool())
    }

    /// Runs the writer until the journal is closed, is dropped, or fails. Reports a failure or a
    /// panic to the `on_fatal` callback.
    pub(crate) fn run(mut self) -> Result<(), Error> {
        let on_fatal = Arc::clone(&self.settings.on_fatal);
        let _guard = OnPanic(|| on_fatal(&Error::Panicked { task: "writer" }));
        let result = self.work();
        if let Err(error) = &result {
            tracing::error!(%error, "the journal has failed");
            (self.settings.on_fatal)(error);
        }
        result
    }

    /// The main loop: waits for the next piece of work from the queue, and performs it.
    fn work(&mut self) -> Result<(), Error> {
        loop {
            if let Some(group) = self.pacer.take_expected() {
                self.queue.wait_for_group(group);
            }
            let needs_checkpoint = self.proven < self.newest.csn;
            let idle_after = needs_checkpoint.then_some(self.settings.checkpoint_after);

            match self.queue.take(&mut self.in_flight, idle_after) {
                Work::Entries => {
                    if self.write_entries()? == Room::Closed {
                        return self.end_without_room();
                    }
                }
                Work::Idle => self.checkpoint()?,
                Work::Roll(done) => {
                    if self.current.file.has_commits() {
                        self.roll()?;
                    }
                    drop(done);
                }
                Work::Close => return self.end(),
                Work::Abandon => return Ok(()),
            }
        }
    }

    /// Writes, publishes and acknowledges all entries in flight, in as many groups as their files
    /// require. Returns [`Room::Closed`] if the journal was closed while an entry waited for disk
    /// space.
    fn write_entries(&mut self) -> Result<Room, Error> {
        while let Some(next) = self.in_flight.front() {
            let bytes = next.body.entry_bytes() as u64;
            let begins_file = next.time < self.newest.time;
            if self.make_room(bytes, begins_file)? == Room::Closed {
                return Ok(Room::Closed);
            }

            let positions = self.build_group();
            let began = Instant::now();
            self.write_group()?;
            self.pacer.note_sync(began, self.in_flight.len() + self.queue.entry_count());
            self.publish(&positions);
            self.acknowledge(positions.len());
        }
        Ok(Room::Found)
    }

    /// Makes room for the next entry: in the active file, in a new one, or, if the disk is too full
    /// for that, by extending the active file. Waits while the disk is full; the entry has not been
    /// written, so nothing is lost.
    ///
    /// `begins_file` is set for an entry whose time goes backward, which must be the first commit
    /// of a file.
    fn make_room(&mut self, entry_bytes: u64, begins_file: bool) -> Result<Room, Error> {
        loop {
            let file = &self.current.file;
            let must_roll = begins_file && file.has_commits();
            if !must_roll && file.has_room(file.position(), entry_bytes) {
                return Ok(Room::Found);
            }

            let rolled = file.has_commits() && self.roll()?;
            if rolled || (!must_roll && self.grow(entry_bytes)?) {
                continue;
            }
            if !self.pool().wait_for_space() {
                return Ok(Room::Closed);
            }
        }
    }

    /// Extends the active file for all entries in flight, or failing that, for only the next one,
    /// of `entry_bytes`. Returns `false` if neither is possible.
    fn grow(&mut self, entry_bytes: u64) -> Result<bool, Error> {
        let all_bytes = self.in_flight.iter().map(|entry| entry.body.entry_bytes() as u64).sum();
        Ok(self.current.file.grow(all_bytes)? || self.current.file.grow(entry_bytes)?)
    }

    /// Shuts down gracefully: seals the active file and removes the preallocated ones. Everything
    /// that was written must be durable.
    fn end(&mut self) -> Result<(), Error> {
        self.seal(SealReason::Stopped)?;
        self.preallocator.finish();
        Ok(())
    }

    /// Shuts down a journal that was closed while waiting for space. None of the waiting entries
    /// were written, so later ones must not be either, however small.
    fn end_without_room(&mut self) -> Result<(), Error> {
        self.in_flight.clear();
        if self.queue.stop() { self.end() } else { Ok(()) }
    }

    /// Encodes the oldest entries in flight into `self.group`, as many as belong in the active
    /// file. Returns the file position of each.
    fn build_group(&mut self) -> Vec<u64> {
        self.group.clear();
        let durable_csn = self.visible.durable_csn();
        let mut positions = Vec::with_capacity(self.in_flight.len());
        for entry in &self.in_flight {
            let bytes = entry.body.entry_bytes();
            let position = self.current.file.position() + self.group.bytes();
            let begins_file = entry.time < self.newest.time && !positions.is_empty();
            if begins_file || !self.current.file.has_room(position, bytes as u64) {
                break;
            }

            let header = EntryHeader {
                kind: Kind::Commit,
                shard: self.identity.shard,
                prev_crc: self.newest.entry_crc,
                length: u32::try_from(bytes).expect("at most COMMIT_BYTES_MAX"),
                table_bytes: u32::try_from(entry.body.table.len()).expect("a part of the entry"),
                csn: entry.csn,
                epoch: self.identity.epoch,
                time: entry.time,
                durable_csn,
                table_crc: entry.body.table_crc,
            };
            let (head, entry_crc) = header.encode(self.current.file.salt());
            self.group.gather(&head);
            self.group.gather(&entry.body.table);
            for batch in &entry.body.batches {
                self.group.push_batch(batch);
            }
            self.group.gather(entry.body.padding());

            self.newest = CommitInfo { csn: entry.csn, entry_crc, time: entry.time };
            positions.push(position);
        }
        positions
    }

    /// Writes the group to the active file, and syncs it.
    fn write_group(&mut self) -> Result<(), Error> {
        // The headers in this group state that everything up to here is durable.
        let proven = self.visible.durable_csn();
        self.current.file.write_commits(&self.group.slices(), self.group.bytes())?;
        // On a copy-on-write file system, prewriting uses up the allocation.
        if self.preallocator.pool().level() == DiskLevel::Normal {
            self.current.file.prewrite()?;
        }
        self.current.file.sync(SyncSite::GROUP)?;
        self.proven = proven;
        Ok(())
    }

    /// Makes the entries of the group that was just synced visible to readers. `positions` has the
    /// file position of each.
    fn publish(&mut self, positions: &[u64]) {
        for (entry, position) in self.in_flight.iter_mut().zip(positions) {
            let bytes = u32::try_from(entry.body.entry_bytes());
            let location = EntryLocation::new(*position, bytes.expect("at most COMMIT_BYTES_MAX"));
            for append in std::mem::take(&mut entry.appends) {
                self.current.index.add(append.partition, location, &append.envelope);
                let partition = self.visible.partition_or_new(append.partition);
                self.tail.push(partition, &self.current.log_file, location, append);
            }
        }
        self.visible.set_durable_csn(self.newest.csn);

        let entries = positions.len() as u64;
        let bytes = self.group.bytes();
        self.visible.count(|stats| {
            stats.syncs += 1;
            stats.entries += entries;
            stats.bytes += bytes;
            stats.journal_bytes += bytes;
        });
    }

    /// Runs the completion callbacks of the oldest `entries` entries in flight, which must be
    /// visible.
    fn acknowledge(&mut self, entries: usize) {
        for _ in 0..entries {
            if let Some(entry) = self.in_flight.pop_front() {
                entry.complete();
            }
        }
    }

    /// Writes a checkpoint, which proves the last commits durable while no later commit does.
    fn checkpoint(&mut self) -> Result<(), Error> {
        self.write_control_entry(Kind::Checkpoint, SyncSite::CHECKPOINT)?;
        self.visible.count(|stats| stats.checkpoints += 1);
        Ok(())
    }

    /// Seals the active file and switches to a new one. Returns `false` if the disk has no space
    /// for a new file.
    ///
    /// The new file is durable before the old one is sealed, and the seal is durable before the new
    /// file gets an entry.
    fn roll(&mut self) -> Result<bool, Error> {
        let Some(file) = self.pool().take()? else { return Ok(false) };
        let start = FileStart { first: self.newest.csn.next(), supersedes: None };
        let begun = ActiveFile::begin(&*self.storage, file.clone(), self.identity, start);
        let next = match begun {
            // The file has not been renamed and holds no journal data.
            Err(error @ Error::Io { .. }) if error.is_disk_full() => {
                self.pool().put_back(file);
                return Ok(false);
            }
            begun => begun?,
        };

        tracing::debug!(path = next.path(), "rolled to a new journal file");
        self.visible.count(|stats| {
            stats.journal_files += 1;
            stats.journal_bytes += next.position();
        });

        // A backup pins the sealed files and the active one, so the old file must always be among them.
        self.seal(SealReason::Rolled)?;
        self.current = CurrentFile::new(next, self.newest, &self.visible);
        Ok(true)
    }

    /// Ends the active file with a durable seal, and writes its index.
    fn seal(&mut self, reason: SealReason) -> Result<(), Error> {
        self.write_control_entry(Kind::Seal(reason), SyncSite::SEAL)?;
        self.current.end(reason, self.newest, &*self.storage, &self.visible);
        Ok(())
    }

    /// Appends and syncs a control entry, which proves all earlier commits durable.
    fn write_control_entry(&mut self, kind: Kind, site: SyncSite) -> Result<(), Error> {
        let durable = self.visible.durable_csn();
        self.current.file.write_control_entry(kind, self.newest, durable, site)?;
        self.visible.count(|stats| stats.journal_bytes += ENTRY_HEADER_BYTES as u64);
        self.proven = durable;
        Ok(())
    }
}

/// The outcome of waiting for disk space for an entry.
#[derive(Debug, PartialEq, Eq)]
enum Room {
    Found,
    /// The journal was closed while the entry waited for space.
    Closed,
}

impl Drop for Writer {
    /// Completes all remaining entries with an unknown outcome, regardless of how the writer exits.
    fn drop(&mut self) {
        self.in_flight.clear();
        self.queue.stop();
    }
}
