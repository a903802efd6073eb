//! A compact list of idempotency keys in the order of their insertion, at 24 bytes each.
//!
//! A key expires once the length of the *window* has passed since its time. Keys are stored as
//! *entries* in *chunks*. An entry packs its time relative to the chunk's first time, and refers to
//! its record's partition through the chunk's table of *sources*. The oldest chunk is dropped as a
//! whole once its newest key has expired.

use std::collections::{HashMap, VecDeque};

use logmill_model::{Offset, PartitionId, Timestamp};

use crate::fingerprints::Fingerprint;
use crate::internal::{RecordPosition, StoredKey};

/// The bits of [`Entry::packed`] for the time, in milliseconds after the chunk's first. They span
/// 4.6 hours.
const TIME_BITS: u32 = 24;
/// The bits of [`Entry::packed`] for the index of the source. They allow 4,096 sources per chunk.
const SOURCE_BITS: u32 = 12;
/// The bits of [`Entry::packed`] for the lower part of the offset. They span 268 million offsets.
const OFFSET_BITS: u32 = 28;
/// The maximum number of keys in a chunk. It is one less than an address can count, so that no
/// entry gets the address [`Address::NONE`].
const CHUNK_KEYS_MAX: usize = u16::MAX as usize;
/// A chunk spans at most the window divided by this number, so that few expired keys stay in
/// memory. A list that keeps keys beyond their window divides the age of its oldest key instead, so
/// that it does not run out of chunks.
const WINDOW_PART: u64 = 32;
/// The number of chunks at which a list counts as full, which is about 3 billion keys. It stays
/// well below the 65,536 chunks that addresses can tell apart.
const CHUNKS_MAX: usize = 48 << 10;

/// The position of an entry in a [`KeyList`]. The upper 16 bits are the number of its chunk, which
/// wraps around, and the lower 16 bits its index in that chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Address(u32);

impl Address {
    /// The address that refers to no entry.
    pub(super) const NONE: Self = Self(u32::MAX);
}

/// The stored form of one key.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    pub(super) fingerprint: Fingerprint,
    /// The next older entry in the same bucket of the hash index.
    pub(super) previous: Address,
    /// The time, the index of the source, and the lower bits of the offset, from the highest bits to
    /// the lowest.
    packed: u64,
}

/// A partition, and the bits of an offset in it above [`OFFSET_BITS`]. Many entries of a chunk
/// share one source.
type Source = (PartitionId, u64);

/// Keys that were inserted consecutively, and are dropped together.
#[derive(Debug)]
struct Chunk {
    entries: Vec<Entry>,
    sources: Vec<Source>,
    /// The time of the first entry, to which the times of all entries are relative.
    first_time: Timestamp,
    /// The latest time of an entry. A correction of the clock lowers it, and it then caps the times
    /// of the entries.
    last_time: Timestamp,
}

impl Chunk {
    /// Unpacks one of this chunk's entries.
    fn key(&self, entry: &Entry) -> StoredKey {
        let field = |shift: u32, bits: u32| (entry.packed >> shift) & ((1 << bits) - 1);
        let time = self.first_time.plus_ms(field(SOURCE_BITS + OFFSET_BITS, TIME_BITS));
        let (partition, high) = self.sources[field(OFFSET_BITS, SOURCE_BITS) as usize];
        let offset = Offset((high << OFFSET_BITS) | field(0, OFFSET_BITS));
        let record = RecordPosition { partition, offset };
        StoredKey { fingerprint: entry.fingerprint, record, time: time.min(self.last_time) }
    }
}

/// The keys of one topic or consumer, oldest first.
#[derive(Debug)]
pub(super) struct KeyList {
    /// How long a key stays taken, in milliseconds.
    pub(super) window_ms: u64,
    chunks: VecDeque<Chunk>,
    /// The number of the oldest chunk. It wraps around.
    first: u16,
    /// The index of each source of the newest chunk, in that chunk's table. Empty if that chunk
    /// takes no more keys.
    open: HashMap<Source, u64>,
    /// The source of the newest key, with its index. It saves most lookups in the map of the newest
    /// chunk's sources.
    last: Option<(Source, u64)>,
    len: usize,
    bytes: usize,
}

impl KeyList {
    pub(super) fn new(window_ms: u64) -> Self {
        Self {
            window_ms,
            chunks: VecDeque::new(),
            first: 0,
            open: HashMap::new(),
            last: None,
            len: 0,
            bytes: 0,
        }
    }

    /// Returns the number of keys, including expired ones that are not dropped yet.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the memory that the list uses, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_full(&self) -> bool {
        self.chunks.len() >= CHUNKS_MAX
    }

    /// Whether a key that was stored at `time` is still within the window at `now`.
    pub(super) fn is_within(&self, time: Timestamp, now: Timestamp) -> bool {
        time.ms_until(now) < self.window_ms
    }

    /// Appends a key, links it to the entry `previous`, and returns its address. Keys should come
    /// in the order of their times, or else the chunks stay small.
    pub(super) fn push(&mut self, key: StoredKey, previous: Address) -> Address {
        let StoredKey { fingerprint, record: RecordPosition { partition, offset }, time } = key;
        if !self.has_open_chunk(time) {
            self.add_chunk(time);
        }

        let source = self.source_index((partition, offset.0 >> OFFSET_BITS));
        let number = self.chunks.len() - 1;
        let chunk = &mut self.chunks[number];
        let time_delta = chunk.first_time.ms_until(time);
        let low_offset = offset.0 & ((1 << OFFSET_BITS) - 1);
        let packed =
            (time_delta << (SOURCE_BITS + OFFSET_BITS)) | (source << OFFSET_BITS) | low_offset;
        let index = chunk.entries.len();
        chunk.entries.push(Entry { fingerprint, previous, packed });
        chunk.last_time = chunk.last_time.max(time);
        self.len += 1;
        self.bytes += size_of::<Entry>();
        self.address(number, index)
    }

    /// Whether the newest chunk can take a key with this time, even if the key has a new source.
    fn has_open_chunk(&self, time: Timestamp) -> bool {
        let covered_ms = self.chunks.front().map_or(0, |first| first.first_time.ms_until(time));
        let span_ms = (self.window_ms.max(covered_ms) / WINDOW_PART).clamp(1, 1 << TIME_BITS);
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

    /// Makes the newest chunk take no more keys, and frees its spare capacity.
    fn close_chunk(&mut self) {
        self.open = HashMap::new();
        self.last = None;
        if let Some(chunk) = self.chunks.back_mut() {
            chunk.entries.shrink_to_fit();
            chunk.sources.shrink_to_fit();
        }
    }

    /// Returns the index of a source in the newest chunk, after adding the source if it is new.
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

    /// Drops each of the oldest chunks in which all keys have expired by `now`.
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

    /// Applies a correction of the clock: keys with a later time than `now` count as stored at
    /// `now`.
    pub(super) fn correct_time(&mut self, now: Timestamp) {
        self.close_chunk();
        for chunk in &mut self.chunks {
            chunk.last_time = chunk.last_time.min(now);
        }
    }

    /// Iterates over the newest `count` keys, oldest first.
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

    /// Returns the keys of one chunk, and the number to pass for the next. Takes the oldest chunk
    /// if `number` is `None`, or if that chunk was dropped. Returns `None` after the newest chunk.
    pub(super) fn chunk(&self, number: Option<u16>) -> Option<(Vec<StoredKey>, u16)> {
        let distance = number.map_or(0, |number| usize::from(number.wrapping_sub(self.first)));
        // A chunk that was dropped meanwhile seems to be far ahead.
        let index = if distance > self.chunks.len() { 0 } else { distance };
        let chunk = self.chunks.get(index)?;
        let keys = chunk.entries.iter().map(|entry| chunk.key(entry)).collect();
        Some((keys, self.first.wrapping_add(index as u16 + 1)))
    }

    /// Iterates over all entries with their addresses, oldest first.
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

    /// Returns a number that orders the entries from the oldest to the newest. The addresses of
    /// dropped entries rank after all others.
    #[inline]
    pub(super) fn rank(&self, address: Address) -> u32 {
        address.0.wrapping_sub(u32::from(self.first) << u16::BITS)
    }

    /// Returns the entry at an address; `None` if it was dropped. Once the chunk numbers have
    /// wrapped around, the address of a dropped entry may refer to a new one.
    #[inline]
    pub(super) fn get(&self, address: Address) -> Option<&Entry> {
        let (number, index) = self.locate(address);
        self.chunks.get(number)?.entries.get(index)
    }

    /// Returns the entry at an address. Panics if there is none.
    pub(super) fn entry_mut(&mut self, address: Address) -> &mut Entry {
        let (number, index) = self.locate(address);
        &mut self.chunks[number].entries[index]
    }

    /// Returns the key at an address. Panics if there is none.
    pub(super) fn key(&self, address: Address) -> StoredKey {
        let (number, index) = self.locate(address);
        let chunk = &self.chunks[number];
        chunk.key(&chunk.entries[index])
    }

    /// Converts an address to an index into `chunks`, and an index into that chunk's entries.
    #[inline]
    fn locate(&self, address: Address) -> (usize, usize) {
        let rank = self.rank(address) as usize;
        (rank >> u16::BITS, rank & usize::from(u16::MAX))
    }

    /// Converts an index into `chunks`, and an index into that chunk's entries, to an address.
    fn address(&self, number: usize, index: usize) -> Address {
        let number = self.first.wrapping_add(number as u16);
        Address((u32::from(number) << u16::BITS) | index as u32)
    }
}
