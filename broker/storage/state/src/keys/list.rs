//! Idempotency keys in the order of their insertion, at 24 bytes each. Pure.
//!
//! Keys are stored in *chunks*, relative to the chunk's first time and to its table of partitions. The oldest
//! chunk is dropped as a whole once its newest key has expired.

use std::collections::{HashMap, VecDeque};

use logmill_model::{Offset, PartitionId, Timestamp};

use crate::fingerprints::Fingerprint;
use crate::internal::{RecordPosition, StoredKey};

/// The fields of [`Entry::place`]: 4.6 hours, 4,096 sources and 268 million offsets.
const TIME_BITS: u32 = 24;
const SOURCE_BITS: u32 = 12;
const OFFSET_BITS: u32 = 28;
/// The keys of a chunk. That leaves the index of [`Address::NONE`] unused.
const CHUNK_KEYS_MAX: usize = u16::MAX as usize;
/// A chunk spans at most this part of the window, so that few expired keys stay in memory.
const WINDOW_PART: u64 = 32;
/// The chunks at which a list counts as full: 3 billion keys. Addresses tell 65,536 apart.
const CHUNKS_MAX: usize = 48 << 10;

/// The wrapping number of a chunk in the upper half, and an index in that chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Address(u32);

impl Address {
    pub(super) const NONE: Self = Self(u32::MAX);
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    pub(super) fingerprint: Fingerprint,
    /// For the index: the next older entry of the same bucket.
    pub(super) previous: Address,
    /// From the highest bits: the time, the index of the source, and the lower bits of the offset.
    place: u64,
}

/// A partition, and the upper bits of an offset in it.
type Source = (PartitionId, u64);

#[derive(Debug)]
struct Chunk {
    entries: Vec<Entry>,
    sources: Vec<Source>,
    first_time: Timestamp,
    /// The highest time of an entry. A correction of the clock lowers it, and with it those of the entries.
    last_time: Timestamp,
}

impl Chunk {
    fn key(&self, entry: &Entry) -> StoredKey {
        let field = |shift: u32, bits: u32| entry.place >> shift & ((1 << bits) - 1);
        let time = self.first_time.plus_ms(field(SOURCE_BITS + OFFSET_BITS, TIME_BITS));
        let (partition, high) = self.sources[field(OFFSET_BITS, SOURCE_BITS) as usize];
        let offset = Offset(high << OFFSET_BITS | field(0, OFFSET_BITS));
        let record = RecordPosition { partition, offset };
        StoredKey { fingerprint: entry.fingerprint, record, time: time.min(self.last_time) }
    }
}

/// The keys of one window, oldest first.
#[derive(Debug)]
pub(super) struct KeyList {
    pub(super) window_ms: u64,
    chunks: VecDeque<Chunk>,
    /// The number of the oldest chunk.
    first: u16,
    /// The indices of the newest chunk's sources. Empty if that chunk takes no more keys.
    open: HashMap<Source, u64>,
    /// The source of the newest key and its index, which saves most lookups in `open`.
    last: Option<(Source, u64)>,
    len: usize,
    bytes: usize,
}

impl KeyList {
    pub(super) fn new(window_ms: u64) -> Self {
        let (chunks, first, open, last, len, bytes) = Default::default();
        Self { window_ms, chunks, first, open, last, len, bytes }
    }

    /// The number of keys, including expired ones that were not dropped yet.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Its memory, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_full(&self) -> bool {
        self.chunks.len() >= CHUNKS_MAX
    }

    /// Whether a key of this time is still taken.
    pub(super) fn is_within(&self, time: Timestamp, now: Timestamp) -> bool {
        time.ms_until(now) < self.window_ms
    }

    /// Appends a key. Keys should come in the order of their times, or else chunks stay small.
    pub(super) fn push(&mut self, key: StoredKey, previous: Address) -> Address {
        let StoredKey { fingerprint, record: RecordPosition { partition, offset }, time } = key;
        if !self.has_open_chunk(time) {
            self.add_chunk(time);
        }
        let source = self.source_index((partition, offset.0 >> OFFSET_BITS));
        let number = self.chunks.len() - 1;
        let chunk = &mut self.chunks[number];
        let place = (chunk.first_time.ms_until(time) << SOURCE_BITS | source) << OFFSET_BITS
            | offset.0 & ((1 << OFFSET_BITS) - 1);
        let index = chunk.entries.len();
        chunk.entries.push(Entry { fingerprint, previous, place });
        chunk.last_time = chunk.last_time.max(time);
        self.len += 1;
        self.bytes += size_of::<Entry>();
        self.address(number, index)
    }

    fn has_open_chunk(&self, time: Timestamp) -> bool {
        let span_ms = (self.window_ms / WINDOW_PART).clamp(1, 1 << TIME_BITS);
        self.chunks.back().is_some_and(|chunk| {
            (1..1 << SOURCE_BITS).contains(&self.open.len())
                && chunk.entries.len() < CHUNK_KEYS_MAX
                && (chunk.first_time..chunk.first_time.plus_ms(span_ms)).contains(&time)
        })
    }

    fn add_chunk(&mut self, time: Timestamp) {
        assert!(self.chunks.len() < usize::from(u16::MAX), "admission stops at CHUNKS_MAX");
        self.close_chunk();
        // A full chunk is usually followed by another.
        let is_busy = self.chunks.back().is_some_and(|last| last.entries.len() == CHUNK_KEYS_MAX);
        let entries = Vec::with_capacity(if is_busy { CHUNK_KEYS_MAX } else { 0 });
        self.chunks.push_back(Chunk {
            entries,
            sources: Vec::new(),
            first_time: time,
            last_time: time,
        });
        self.bytes += size_of::<Chunk>();
    }

    fn close_chunk(&mut self) {
        (self.open, self.last) = Default::default();
        if let Some(chunk) = self.chunks.back_mut() {
            chunk.entries.shrink_to_fit();
            chunk.sources.shrink_to_fit();
        }
    }

    fn source_index(&mut self, source: Source) -> u64 {
        if let Some((_, index)) = self.last.filter(|(last, _)| *last == source) {
            return index;
        }
        let sources = &mut self.chunks.back_mut().expect("a chunk is open").sources;
        let index = *self.open.entry(source).or_insert_with(|| {
            sources.push(source);
            self.bytes += size_of::<Source>();
            sources.len() as u64 - 1
        });
        self.last = Some((source, index));
        index
    }

    /// Drops the oldest chunks while all of their keys have expired.
    pub(super) fn expire(&mut self, now: Timestamp) {
        let window_ms = self.window_ms;
        while let Some(Chunk { entries, sources, .. }) =
            self.chunks.pop_front_if(|chunk| chunk.last_time.ms_until(now) >= window_ms)
        {
            self.first = self.first.wrapping_add(1);
            self.len -= entries.len();
            self.bytes -=
                size_of::<Chunk>() + size_of_val(&entries[..]) + size_of_val(&sources[..]);
        }
    }

    /// Keys of a later time than `now` count as stored now.
    pub(super) fn correct_time(&mut self, now: Timestamp) {
        self.close_chunk();
        self.chunks.iter_mut().for_each(|chunk| chunk.last_time = chunk.last_time.min(now));
    }

    /// The newest `count` keys, oldest first.
    pub(super) fn newest(&self, count: usize) -> impl Iterator<Item = StoredKey> {
        let mut first = self.chunks.len();
        let mut covered = 0;
        while first > 0 && covered < count {
            first -= 1;
            covered += self.chunks[first].entries.len();
        }
        let chunks = self.chunks.range(first..);
        let entries =
            chunks.flat_map(|chunk| chunk.entries.iter().map(move |entry| (chunk, entry)));
        entries.skip(covered.saturating_sub(count)).map(|(chunk, entry)| chunk.key(entry))
    }

    /// The keys of the chunk with a number, or else of the oldest one, and the number of the next chunk. None after the last.
    pub(super) fn chunk(&self, number: Option<u16>) -> Option<(Vec<StoredKey>, u16)> {
        let distance = number.map_or(0, |number| usize::from(number.wrapping_sub(self.first)));
        // A chunk that was dropped meanwhile seems to be far ahead.
        let index = if distance > self.chunks.len() { 0 } else { distance };
        let chunk = self.chunks.get(index)?;
        let keys = chunk.entries.iter().map(|entry| chunk.key(entry)).collect();
        Some((keys, self.first.wrapping_add(index as u16 + 1)))
    }

    /// All entries, oldest first.
    pub(super) fn entries_mut(&mut self) -> impl Iterator<Item = (Address, &mut Entry)> {
        let first = self.address(0, 0).0;
        (0_u32..).zip(&mut self.chunks).flat_map(move |(number, chunk)| {
            let base = first.wrapping_add(number << u16::BITS);
            chunk
                .entries
                .iter_mut()
                .zip(0..)
                .map(move |(entry, index)| (Address(base + index), entry))
        })
    }

    /// A number that orders the entries from the oldest. Those that were dropped come last.
    #[inline]
    pub(super) fn rank(&self, address: Address) -> u32 {
        address.0.wrapping_sub(u32::from(self.first) << u16::BITS)
    }

    /// The entry at an address; None if it was dropped, until the numbers of the chunks have wrapped around.
    #[inline]
    pub(super) fn get(&self, address: Address) -> Option<&Entry> {
        let (number, index) = self.locate(address);
        self.chunks.get(number)?.entries.get(index)
    }

    /// The entry at an address, which must exist.
    pub(super) fn entry_mut(&mut self, address: Address) -> &mut Entry {
        let (number, index) = self.locate(address);
        &mut self.chunks[number].entries[index]
    }

    /// The key at an address, which must exist.
    pub(super) fn key(&self, address: Address) -> StoredKey {
        let (number, index) = self.locate(address);
        let chunk = &self.chunks[number];
        chunk.key(&chunk.entries[index])
    }

    #[inline]
    fn locate(&self, address: Address) -> (usize, usize) {
        let rank = self.rank(address) as usize;
        (rank >> u16::BITS, rank & usize::from(u16::MAX))
    }

    fn address(&self, number: usize, index: usize) -> Address {
        let number = self.first.wrapping_add(number as u16);
        Address(u32::from(number) << u16::BITS | index as u32)
    }
}
