//! Collects the bytes of a *group* of entries, which the journal writes with one vectored write.
//!
//! Small pieces are copied into one buffer, since each `iovec` adds overhead; large batches are
//! written without copying.

use std::io::IoSlice;
use std::ops::Range;

use bytes::Bytes;

/// The size in bytes up to which a batch is copied into the group's buffer.
const COPY_BYTES_MAX: usize = 4096;
/// The largest capacity in bytes that the buffer retains between groups.
const KEEP_BYTES_MAX: usize = 4 * 1024 * 1024;

/// One slice of the vectored write.
enum Piece {
    /// A range of the group's own buffer.
    Gathered(Range<usize>),
    /// A large batch, which is shared instead of copied.
    Batch(Bytes),
}

/// The bytes of one vectored write to the journal.
#[derive(Default)]
pub(crate) struct Group {
    /// The buffer into which small pieces are copied.
    gathered: Vec<u8>,
    pieces: Vec<Piece>,
    /// The total length of all pieces.
    bytes: u64,
}

impl Group {
    pub(crate) fn clear(&mut self) {
        self.gathered.clear();
        self.gathered.shrink_to(KEEP_BYTES_MAX);
        self.pieces.clear();
        self.bytes = 0;
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends bytes to the group by copying them into its buffer.
    pub(crate) fn gather(&mut self, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let begin = self.gathered.len();
        self.gathered.extend_from_slice(bytes);
        self.bytes += bytes.len() as u64;
        match self.pieces.last_mut() {
            Some(Piece::Gathered(range)) => range.end = self.gathered.len(),
            _ => self.pieces.push(Piece::Gathered(begin..self.gathered.len())),
        }
    }

    /// Appends a batch to the group. A small batch is copied, and a large one is shared.
    pub(crate) fn push_batch(&mut self, batch: &Bytes) {
        if batch.len() <= COPY_BYTES_MAX {
            self.gather(batch);
        } else {
            self.bytes += batch.len() as u64;
            self.pieces.push(Piece::Batch(batch.clone()));
        }
    }

    pub(crate) fn slices(&self) -> Vec<IoSlice<'_>> {
        self.pieces
            .iter()
            .map(|piece| match piece {
                Piece::Gathered(range) => IoSlice::new(&self.gathered[range.clone()]),
                Piece::Batch(batch) => IoSlice::new(batch),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_pieces_share_one_slice_and_a_large_batch_is_not_copied() {
        let large = Bytes::from(vec![7; COPY_BYTES_MAX + 1]);
        let mut group = Group::default();
        group.gather(b"head");
        group.push_batch(&Bytes::from_static(b"small"));
        group.push_batch(&large);
        group.gather(&[]);
        group.gather(b"next");
        let slices = group.slices();
        assert_eq!(slices.len(), 3);
        assert_eq!(&*slices[0], b"headsmall");
        assert_eq!(slices[1].as_ptr(), large.as_ptr());
        assert_eq!(&*slices[2], b"next");
        assert_eq!(group.bytes(), 13 + large.len() as u64);
        group.clear();
        assert_eq!((group.slices().len(), group.bytes()), (0, 0));
    }
}
