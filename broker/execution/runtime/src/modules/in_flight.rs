//! The in-flight file: which records modules are handling, kept outside of the log, so that a
//! record that kills the *process* is found after the crash.
//!
//! Before a run invokes its module for a group of up to `IN_FLIGHT_RECORDS_MAX` records, it writes
//! a *note* with its lane and their offsets to its *slot* in a small file, without syncing. The
//! file survives the process but not the machine: each note has the machine's boot ID, so a power
//! failure blames no record. A run clears its slot when it finishes, and a clean shutdown removes
//! the file.
//!
//! After a crash, the next startup isolates the noted records (`lanes/poison.rs`). It does so only
//! after a fatal signal or an out-of-memory (OOM) kill, not after an external kill.
//!
//! The file consists of blocks of 80 bytes, with numbers in little-endian order:
//!
//! | Block | Offset | Content |
//! |---|--:|---|
//! | Every block | 0 | CRC-32C of the rest of the block |
//! | | 4 | Format version |
//! | | 8 | Boot ID (16 bytes) |
//! | The first, called the *head* | 24 | The machine's count of OOM kills at process startup |
//! | | 32 | The ID of the process's cgroup |
//! | | 40 | That cgroup's count of OOM kills at process startup |
//! | A note | 24 | Deployment ID |
//! | | 32 | Topic ID |
//! | | 40 | Partition (4 bytes) |
//! | | 48, 56 | Start and end offset of the parked records |
//! | | 64, 72 | Start and end offset of the new records |
//!
//! An unknown number in the head is all ones, and unused bytes are zero. One more byte ends the
//! file. It is nonzero if a fatal signal terminated the process.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use logmill_model::{DeploymentId, LaneId, Offset, PartitionId, TopicId};
use logmill_platform::OomKills;
use logmill_state::clock::{BootId, boot_id};
use logmill_wasm::record_fatal_signals;
use parking_lot::Mutex;

/// The records that were in flight at a crash, by lane.
pub(crate) type InFlight = BTreeMap<LaneId, Vec<InFlightRanges>>;

/// The number of slots that a run may use: one for records and one for timers.
pub const RUN_SLOTS: usize = 2;
/// The name of the in-flight file in the data directory.
const FILE: &str = "board";
const NOTE_BYTES: usize = 80;
const VERSION: u32 = 2;
/// The boot ID in the notes of a crash report, which are meant for other machines.
const ANY_BOOT: BootId = [0; 16];

/// The offsets of the records that a run of one lane is handling.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InFlightRanges {
    /// The parked records that the run is retrying.
    pub(crate) parked: Range<Offset>,
    /// The new records that the run is handling, or may handle before its next note.
    pub(crate) new: Range<Offset>,
}

/// The file in which runs note their in-flight records. Each slot belongs to one run at a time.
pub struct InFlightFile {
    /// The open file; `None` if the broker runs without one.
    file: Option<Open>,
    /// The numbers of the slots that no run is using.
    free: Mutex<Vec<u64>>,
    /// The records that were in flight at a crash, until their lanes take them.
    found: Mutex<BTreeMap<LaneId, Vec<InFlightRanges>>>,
}

struct Open {
    file: File,
    path: PathBuf,
    boot: BootId,
}

/// A slot of the in-flight file, reserved for the duration of a run. Dropping it clears its note.
pub(crate) struct Slot {
    in_flight: Arc<InFlightFile>,
    slot: u64,
}

impl Slot {
    /// Writes the ranges of records that the run handles next, replacing its previous note.
    pub(crate) fn note(&self, lane: LaneId, ranges: &InFlightRanges) {
        if let Some(open) = &self.in_flight.file {
            open.write(self.slot, &encode(open.boot, lane, ranges));
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Some(open) = &self.in_flight.file {
            open.write(self.slot, &[0; NOTE_BYTES]);
        }
        self.in_flight.free.lock().push(self.slot);
    }
}

impl InFlightFile {
    /// Creates an instance without a file, so no record is blamed for a crash.
    pub fn none() -> Self {
        Self { file: None, free: Mutex::default(), found: Mutex::default() }
    }

    /// Reads the notes in the data directory, and starts a new file with `slots` slots. If the file
    /// cannot be used, the broker runs without it.
    pub fn open(data_dir: &Path, slots: usize) -> Self {
        Self::open_after(data_dir, slots, &logmill_platform::current().oom_kills())
    }

    fn open_after(data_dir: &Path, slots: usize, kills: &OomKills) -> Self {
        let Some(boot) = boot_id() else { return Self::none() };
        let path = data_dir.join(FILE);
        let found = std::fs::read(&path).map(|bytes| read(&bytes, boot, kills)).unwrap_or_default();
        match begin(&path, slots, encode_head(boot, kills)) {
            Ok(file) => Self {
                file: Some(Open { file, path, boot }),
                free: Mutex::new((0..slots as u64).collect()),
                found: Mutex::new(found),
            },
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "failed to create the in-flight file; records that crash the broker will not be detected");
                Self { found: Mutex::new(found), ..Self::none() }
            }
        }
    }

    /// Adds the records that other processes had in flight when they crashed.
    pub fn with_found(self, others: InFlight) -> Self {
        for (lane, ranges) in others {
            self.found.lock().entry(lane).or_default().extend(ranges);
        }
        self
    }

    /// Reserves a slot for a run; `None` if there is no file, or no free slot.
    pub(crate) fn slot(self: &Arc<Self>) -> Option<Slot> {
        let slot = self.free.lock().pop()?;
        Some(Slot { in_flight: Arc::clone(self), slot })
    }

    /// Takes the records of a lane that were in flight at a crash.
    pub fn take(&self, lane: LaneId) -> Vec<InFlightRanges> {
        let mut found = self.found.lock();
        found.remove(&lane).unwrap_or_default()
    }

    /// Removes the file at a clean shutdown, for which no record is to blame.
    pub fn remove(&self) {
        if let Some(open) = &self.file
            && let Err(error) = std::fs::remove_file(&open.path)
        {
            tracing::warn!(path = %open.path.display(), %error, "failed to remove the in-flight file");
        }
    }
}

impl Open {
    fn write(&self, slot: u64, note: &[u8; NOTE_BYTES]) {
        if let Err(error) = self.file.write_all_at(note, (slot + 1) * NOTE_BYTES as u64) {
            static WARNING: std::sync::Once = std::sync::Once::new();
            WARNING.call_once(|| tracing::warn!(%error, "failed to write to the in-flight file"));
        }
    }
}

/// Creates the file with its `head` and without notes, and has fatal signals recorded in its last
/// byte. The file is written at its full size, and reuses the space of an older one, so that a full
/// disk cannot prevent notes.
fn begin(path: &Path, slots: usize, head: [u8; NOTE_BYTES]) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    let mut file = options.open(path)?;
    let mut bytes = vec![0; (slots + 1) * NOTE_BYTES + 1];
    bytes[..NOTE_BYTES].copy_from_slice(&head);
    file.write_all_at(&bytes, 0)?;
    file.set_len(bytes.len() as u64)?;
    file.seek(SeekFrom::End(-1))?;
    record_fatal_signals(file.try_clone()?);
    Ok(file)
}

/// Encodes the notes of the previous process with this data directory, for a crash report to
/// another machine. Returns no bytes if that process did not crash.
pub(super) fn notes_after_crash(data_dir: &Path) -> Vec<u8> {
    let (Some(boot), Ok(bytes)) = (boot_id(), std::fs::read(data_dir.join(FILE))) else {
        return Vec::new();
    };
    let found = read(&bytes, boot, &logmill_platform::current().oom_kills());
    let notes =
        found.into_iter().flat_map(|(lane, all)| all.into_iter().map(move |ranges| (lane, ranges)));
    notes.flat_map(|(lane, ranges)| encode(ANY_BOOT, lane, &ranges)).collect()
}

/// Decodes the notes of a crash report from another machine.
pub(super) fn decode_notes(notes: &[u8]) -> impl Iterator<Item = (LaneId, InFlightRanges)> {
    notes.as_chunks().0.iter().filter_map(|note| decode(note, ANY_BOOT))
}

/// Removes the in-flight file from a data directory, after its notes were reported.
pub(super) fn remove(data_dir: &Path) {
    // If there is none, no record is blamed.
    let _ = std::fs::remove_file(data_dir.join(FILE));
}

/// Decodes the file's notes from this `boot` of the machine, if the previous process died of a
/// fatal signal or an OOM kill. Otherwise returns none. `kills` has the current counts of OOM
/// kills.
fn read(bytes: &[u8], boot: BootId, kills: &OomKills) -> BTreeMap<LaneId, Vec<InFlightRanges>> {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    let (notes, last) = bytes.as_chunks();
    let Some((head, notes)) = notes.split_first() else { return found };

    let had_signal = last.iter().any(|byte| *byte != 0);
    let is_out_of_memory =
        || decode_head(head, boot).is_some_and(|before| kills.has_grown_since(&before));
    if !had_signal && !is_out_of_memory() {
        return found;
    }

    for (lane, ranges) in notes.iter().filter_map(|note| decode(note, boot)) {
        found.entry(lane).or_default().push(ranges);
    }
    found
}

/// Returns a block that has only the format version and the boot ID.
fn blank(boot: BootId) -> [u8; NOTE_BYTES] {
    let mut note = [0; NOTE_BYTES];
    note[4..8].copy_from_slice(&VERSION.to_le_bytes());
    note[8..24].copy_from_slice(&boot);
    note
}

/// Writes the checksum of a finished block.
fn seal(note: &mut [u8; NOTE_BYTES]) {
    let crc = crc32c::crc32c(&note[4..]);
    note[..4].copy_from_slice(&crc.to_le_bytes());
}

/// Whether a block is intact, has the current format, and was written during this `boot` of the
/// machine.
fn is_ours(note: &[u8; NOTE_BYTES], boot: BootId) -> bool {
    note[..4] == crc32c::crc32c(&note[4..]).to_le_bytes()
        && note[4..8] == VERSION.to_le_bytes()
        && note[8..24] == boot
}

fn encode_head(boot: BootId, kills: &OomKills) -> [u8; NOTE_BYTES] {
    let mut head = blank(boot);
    let (cgroup, in_cgroup) = kills.cgroup.unwrap_or((u64::MAX, u64::MAX));
    for (at, number) in [kills.machine.unwrap_or(u64::MAX), cgroup, in_cgroup].iter().enumerate() {
        head[24 + at * 8..32 + at * 8].copy_from_slice(&number.to_le_bytes());
    }
    seal(&mut head);
    head
}

fn decode_head(head: &[u8; NOTE_BYTES], boot: BootId) -> Option<OomKills> {
    let number = |at: usize| Some(u64::from_le_bytes(head[at..].first_chunk().copied()?));
    let known = |at: usize| number(at).filter(|number| *number != u64::MAX);
    is_ours(head, boot).then(|| OomKills { machine: known(24), cgroup: known(32).zip(known(40)) })
}

fn encode(boot: BootId, lane: LaneId, ranges: &InFlightRanges) -> [u8; NOTE_BYTES] {
    let mut note = blank(boot);
    note[24..32].copy_from_slice(&lane.deployment.0.to_le_bytes());
    note[32..40].copy_from_slice(&lane.source.topic.0.to_le_bytes());
    note[40..44].copy_from_slice(&lane.source.index.to_le_bytes());
    let offsets = [ranges.parked.start, ranges.parked.end, ranges.new.start, ranges.new.end];
    for (at, offset) in offsets.into_iter().enumerate() {
        note[48 + at * 8..56 + at * 8].copy_from_slice(&offset.0.to_le_bytes());
    }
    seal(&mut note);
    note
}

/// Decodes a note; `None` if it is from another boot of the machine, incomplete, or unused.
fn decode(note: &[u8; NOTE_BYTES], boot: BootId) -> Option<(LaneId, InFlightRanges)> {
    let u32_at = |at: usize| Some(u32::from_le_bytes(note[at..].first_chunk().copied()?));
    let u64_at = |at: usize| Some(u64::from_le_bytes(note[at..].first_chunk().copied()?));
    if !is_ours(note, boot) {
        return None;
    }
    let source = PartitionId::new(TopicId(u64_at(32)?), u32_at(40)?);
    let lane = LaneId { deployment: DeploymentId(u64_at(24)?), source };
    let offset = |at: usize| Some(Offset(u64_at(at)?));
    let ranges = InFlightRanges { parked: offset(48)?..offset(56)?, new: offset(64)?..offset(72)? };
    Some((lane, ranges))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    fn lane(deployment: u64) -> LaneId {
        let source = PartitionId::new(TopicId(0x0102), 3);
        LaneId { deployment: DeploymentId(deployment), source }
    }

    fn ranges(from: u64) -> InFlightRanges {
        InFlightRanges { parked: Offset(1)..Offset(2), new: Offset(from)..Offset(from + 10) }
    }

    #[test]
    fn a_note_has_golden_bytes() {
        let note = encode([9; 16], lane(7), &ranges(0x0405));
        let mut expected = [0; NOTE_BYTES];
        expected[..4].copy_from_slice(&[0; 4]);
        expected[4] = 2;
        expected[8..24].copy_from_slice(&[9; 16]);
        expected[24] = 7;
        expected[32..34].copy_from_slice(&[2, 1]);
        expected[40] = 3;
        (expected[48], expected[56]) = (1, 2);
        expected[64..66].copy_from_slice(&[5, 4]);
        expected[72..74].copy_from_slice(&[15, 4]);
        assert_eq!(note[4..], expected[4..]);
        assert_eq!(decode(&note, [9; 16]), Some((lane(7), ranges(0x0405))));
        assert_eq!(decode(&note, [8; 16]), None, "from another boot");
        for bit in 0..NOTE_BYTES * 8 {
            let mut flipped = note;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&flipped, [9; 16]), None, "half written at bit {bit}");
        }
        assert_eq!(decode(&[0; NOTE_BYTES], [0; 16]), None, "a slot that was never used");
    }

    fn note(in_flight: &Arc<InFlightFile>, lane: LaneId, ranges: &InFlightRanges) -> Slot {
        let slot = in_flight.slot().unwrap();
        slot.note(lane, ranges);
        slot
    }

    /// Simulates a process that crashed with these records in flight.
    pub(in crate::modules) fn crashed_with(data: &Path, lane: LaneId, ranges: &InFlightRanges) {
        let in_flight = Arc::new(InFlightFile::open(data, 1));
        std::mem::forget(note(&in_flight, lane, ranges));
        note_signal(data);
    }

    /// Marks the file as the handler of fatal signals does.
    fn note_signal(data: &Path) {
        let file = OpenOptions::new().write(true).open(data.join(FILE)).unwrap();
        file.write_all_at(&[1], file.metadata().unwrap().len() - 1).unwrap();
    }

    #[test]
    fn a_head_has_golden_bytes() {
        let kills = OomKills { machine: Some(5), cgroup: Some((6, 7)) };
        let head = encode_head([9; 16], &kills);
        let mut expected = [0; NOTE_BYTES];
        expected[4] = 2;
        expected[8..24].copy_from_slice(&[9; 16]);
        (expected[24], expected[32], expected[40]) = (5, 6, 7);
        assert_eq!(head[4..], expected[4..]);
        for kills in [kills, OomKills::default(), OomKills { cgroup: None, ..kills }] {
            assert_eq!(decode_head(&encode_head([9; 16], &kills), [9; 16]), Some(kills));
        }
        assert_eq!(decode_head(&head, [8; 16]), None, "from another boot");
    }

    #[test]
    fn records_are_blamed_only_after_a_fatal_signal_or_an_oom_kill() {
        let kills = |machine| OomKills { machine: Some(machine), cgroup: None };
        for (has_signal, killed_since, found) in
            [(false, 0, vec![]), (true, 0, vec![ranges(10)]), (false, 1, vec![ranges(10)])]
        {
            let data = tempfile::tempdir().unwrap();
            let in_flight = Arc::new(InFlightFile::open_after(data.path(), 2, &kills(3)));
            let _slot = note(&in_flight, lane(1), &ranges(10));
            if has_signal {
                note_signal(data.path());
            }
            let next = Arc::new(InFlightFile::open_after(data.path(), 4, &kills(3 + killed_since)));
            assert_eq!(next.take(lane(1)), found, "{has_signal} {killed_since}");
            drop(note(&next, lane(1), &ranges(20)));
            let after = InFlightFile::open_after(data.path(), 1, &kills(3 + killed_since));
            assert_eq!(after.take(lane(1)), [], "the signal was another process's");
        }
    }

    #[test]
    fn records_in_flight_are_found_after_a_crash_and_not_after_a_clean_shutdown() {
        let data = tempfile::tempdir().unwrap();
        let in_flight = Arc::new(InFlightFile::open(data.path(), 2));
        let slot = note(&in_flight, lane(1), &ranges(1));
        slot.note(lane(1), &ranges(10));
        drop(note(&in_flight, lane(2), &ranges(30)));
        note_signal(data.path());
        let next = Arc::new(InFlightFile::open(data.path(), 2));
        assert_eq!(next.take(lane(1)), [ranges(10)], "the most recent note");
        assert_eq!(next.take(lane(1)), [], "returned only once");
        assert_eq!(next.take(lane(2)), [], "its run had finished");
        let _slot = note(&next, lane(3), &ranges(40));
        next.remove();
        assert_eq!(InFlightFile::open(data.path(), 2).take(lane(3)), []);
    }

    #[test]
    fn runs_work_without_an_in_flight_file() {
        let data = tempfile::tempdir().unwrap();
        std::fs::create_dir(data.path().join(FILE)).unwrap();
        let in_flight = Arc::new(InFlightFile::open(data.path(), 2));
        assert!(in_flight.slot().is_none());
        in_flight.remove();
        let small = Arc::new(InFlightFile::open(tempfile::tempdir().unwrap().path(), 1));
        let first = small.slot();
        assert!(first.is_some() && small.slot().is_none());
    }
}
