//! Stores small batches without their zero bytes.
//!
//! A batch has fields of fixed size, so that it can be read in place. In a small batch, their zeros are up to two thirds of
//! the bytes, and such a batch is too short for a general compressor to gain much. *Packing* stores a tag for each word of eight
//! bytes, and after all tags the bytes that are not zero. Bit `n` of a tag is set if byte `n` of its word is not zero. The last word
//! may be shorter.
//!
//! This resembles the [packing of Cap'n Proto](https://capnproto.org/encoding.html#packing), which puts each tag before its word.
//! Here, text stays in one piece, so that an operator can search the files for it. Only files have packed batches: a reader gets
//! the original bytes, and the checksum covers those.

/// The largest batch that is packed, in bytes. A larger one consists mostly of its users' data, and is written without a copy.
const BATCH_BYTES_MAX: usize = 1024;
const WORD_BYTES: usize = 8;

/// Appends the packed form of a batch to `out`, and returns its size. Returns `None`, and appends nothing, if the batch is
/// large or packing would not shrink it.
pub(super) fn pack(batch: &[u8], out: &mut Vec<u8>) -> Option<u16> {
    if batch.len() > BATCH_BYTES_MAX {
        return None;
    }
    let start = out.len();
    out.reserve(batch.len() + batch.len().div_ceil(WORD_BYTES) + WORD_BYTES);
    out.resize(start + batch.len().div_ceil(WORD_BYTES), 0);
    for (word_index, word) in batch.chunks(WORD_BYTES).enumerate() {
        // A branch for each byte would often be mispredicted. So each is written, and a zero is overwritten by the next.
        let mut packed = [0; WORD_BYTES];
        let (mut tag, mut length) = (0, 0);
        for (index, &byte) in word.iter().enumerate() {
            packed[length] = byte;
            tag |= u8::from(byte != 0) << index;
            length += usize::from(byte != 0);
        }
        out[start + word_index] = tag;
        let end = out.len() + length;
        out.extend_from_slice(&packed);
        out.truncate(end);
    }

    let packed_bytes = out.len() - start;
    if packed_bytes >= batch.len() {
        out.truncate(start);
        return None;
    }
    Some(u16::try_from(packed_bytes).expect("it is less than BATCH_BYTES_MAX"))
}

/// Restores a batch of `length` bytes. Returns `None` unless `packed` has exactly that many.
pub(super) fn unpack(packed: &[u8], length: usize) -> Option<Vec<u8>> {
    if length > BATCH_BYTES_MAX {
        return None;
    }
    let mut batch = vec![0; length];
    let (tags, mut rest) = packed.split_at_checked(length.div_ceil(WORD_BYTES))?;
    for (word, &tag) in batch.chunks_mut(WORD_BYTES).zip(tags) {
        let (bytes, after_word) = rest.split_at_checked(tag.count_ones() as usize)?;
        rest = after_word;
        if bytes.len() == word.len() && bytes.len() == WORD_BYTES {
            word.copy_from_slice(bytes);
            continue;
        }
        let mut unfilled = tag;
        for &byte in bytes {
            *word.get_mut(unfilled.trailing_zeros() as usize)? = byte;
            unfilled &= unfilled - 1;
        }
    }
    rest.is_empty().then_some(batch)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn each_word_becomes_a_tag_and_its_nonzero_bytes() {
        let batch = [8, 0, 0, 0, 3, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 9];
        let mut packed = Vec::new();
        assert_eq!(pack(&batch, &mut packed), Some(7));
        assert_eq!(packed, [0b0101_0001, 0, 0b10, 8, 3, 2, 9]);
    }

    #[test]
    fn text_stays_in_one_piece() {
        let text = b"ada.lovelace@example.com";
        let mut packed = Vec::new();
        pack(&[&[0; 21], &text[..], &[0; 11]].concat(), &mut packed).unwrap();
        assert!(packed.ends_with(text));
    }

    #[test]
    fn a_dense_or_large_batch_is_not_packed() {
        for batch in [vec![1; 100], vec![0; BATCH_BYTES_MAX + 1]] {
            let mut out = vec![7];
            assert_eq!(pack(&batch, &mut out), None);
            assert_eq!(out, [7]);
        }
    }

    #[test]
    fn missing_and_surplus_bytes_are_invalid() {
        assert_eq!(unpack(&[0b10, 9], 2), Some(vec![0, 9]));
        for packed in [&[][..], &[0b10], &[0b10, 9, 0], &[0b100, 9]] {
            assert_eq!(unpack(packed, 2), None, "{packed:?}");
        }
    }

    proptest! {
        #[test]
        fn a_packed_batch_unpacks_to_the_original(
            batch in prop::collection::vec(prop_oneof![Just(0), any::<u8>()], 0..300),
        ) {
            let mut packed = Vec::new();
            if pack(&batch, &mut packed).is_some() {
                prop_assert_eq!(unpack(&packed, batch.len()), Some(batch));
            }
        }
    }
}
