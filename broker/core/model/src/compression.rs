//! How the records of a batch are compressed.
//!
//! | code | name | what follows the batch's header |
//! |---:|---|---|
//! | 0 | none | the records |
//! | 1 | lz4 | one LZ4 block ([block format]), without a frame or a length prefix |
//! | 2 | zstd | one Zstandard frame ([RFC 8878]), without a dictionary or trailing bytes |
//!
//! The size of the records comes from the batch's header, within a limit, and **decompression never
//! uses more memory than that**. A stream of any other size is an error.
//!
//! Batches that a Kafka producer sent with gzip or Snappy are stored as Zstandard frames. Two optional
//! fields of the frame, which every decoder accepts, record the codec that Kafka consumers get:
//!
//! | content checksum | content size | codec |
//! |---|---|---|
//! | absent | any | zstd |
//! | present | present | gzip |
//! | present | absent | Snappy |
//!
//! [block format]: https://github.com/lz4/lz4/blob/dev/doc/lz4_Block_format.md
//! [RFC 8878]: https://www.rfc-editor.org/rfc/rfc8878

use std::io;

use parking_lot::Mutex;
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::CParameter;

use crate::KafkaCodec;

/// The compression level for batches whose producer chose Zstandard. It is the library's default.
const ZSTD_LEVEL: i32 = 3;
/// The byte position of the frame header descriptor in a Zstandard frame.
const DESCRIPTOR_AT: usize = 4;
/// The bit of a Zstandard frame header descriptor that is set if the frame has a content checksum.
const HAS_CHECKSUM: u8 = 0x04;
/// The bits of a Zstandard frame header descriptor of which one is set if the frame has a content
/// size.
const HAS_SIZE: u8 = 0xe0;
/// The maximum number of idle Zstandard contexts in each pool. A context takes 100 KiB to
/// decompress, and about 1.5 MiB to compress.
const IDLE_CONTEXTS_MAX: usize = 4;

static COMPRESSORS: Contexts<Compressor<'static>> = Contexts(Mutex::new(Vec::new()));
static DECOMPRESSORS: Contexts<Decompressor<'static>> = Contexts(Mutex::new(Vec::new()));

/// A pool of Zstandard contexts. Creating a context takes 50 µs, whereas a small batch takes 2 µs.
/// The library resets a context at each use, even after a failure.
struct Contexts<T>(Mutex<Vec<T>>);

impl<T> Contexts<T> {
    /// Runs `work` with an idle context, or with a new one from `make`, and then returns the
    /// context to the pool.
    fn with<R>(
        &self,
        make: impl FnOnce() -> io::Result<T>,
        work: impl FnOnce(&mut T) -> io::Result<R>,
    ) -> io::Result<R> {
        let pooled = self.0.lock().pop();
        let mut context = match pooled {
            Some(context) => context,
            None => make()?,
        };
        let result = work(&mut context);

        let mut idle = self.0.lock();
        if idle.len() < IDLE_CONTEXTS_MAX {
            idle.push(context);
        }
        result
    }
}

/// The algorithm with which a batch's records are compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Compression {
    /// The records are not compressed.
    #[default]
    None,
    /// The records are one LZ4 block. LZ4 is the faster algorithm.
    Lz4,
    /// The records are one Zstandard frame. Zstandard produces the smaller output.
    Zstd,
}

impl Compression {
    /// Returns the number that stands for this compression in a batch's header.
    pub fn code(self) -> u8 {
        self as u8
    }

    /// Returns the compression with this [code](Self::code), or `None` for an unknown code.
    pub fn from_code(code: u8) -> Option<Self> {
        [Self::None, Self::Lz4, Self::Zstd].get(usize::from(code)).copied()
    }

    /// Compresses `bytes`, or returns `None` if that does not make them smaller.
    pub fn compress(self, bytes: &[u8]) -> Option<Vec<u8>> {
        Self::compress_as(self.codec(&[]), bytes).map(|(_, compressed)| compressed)
    }

    /// Compresses `bytes` so that [`codec`](Self::codec) returns `codec` for the result. Returns
    /// the compression that it used and the result, or `None` if that is not smaller.
    pub(crate) fn compress_as(codec: KafkaCodec, bytes: &[u8]) -> Option<(Self, Vec<u8>)> {
        let (compression, compressed) = match codec {
            KafkaCodec::Uncompressed => return None,
            KafkaCodec::Lz4 => (Self::Lz4, lz4_flex::block::compress(bytes)),
            KafkaCodec::Zstd => (Self::Zstd, zstd_frame(bytes, ZSTD_LEVEL, codec)?),
            // The fastest level with entropy coding, which gzip has too.
            KafkaCodec::Gzip => (Self::Zstd, zstd_frame(bytes, 1, codec)?),
            KafkaCodec::Snappy => (Self::Zstd, zstd_frame(bytes, -1, codec)?),
        };
        (compressed.len() < bytes.len()).then_some((compression, compressed))
    }

    /// Returns the Kafka codec that the producer chose for `compressed`, which are bytes in this
    /// compression.
    pub(crate) fn codec(self, compressed: &[u8]) -> KafkaCodec {
        let descriptor = compressed.get(DESCRIPTOR_AT).copied().unwrap_or(0);
        match self {
            Self::None => KafkaCodec::Uncompressed,
            Self::Lz4 => KafkaCodec::Lz4,
            Self::Zstd if descriptor & HAS_CHECKSUM == 0 => KafkaCodec::Zstd,
            Self::Zstd if descriptor & HAS_SIZE == 0 => KafkaCodec::Snappy,
            Self::Zstd => KafkaCodec::Gzip,
        }
    }

    /// Decompresses `bytes`, or returns `None` if they are invalid or do not yield exactly `length`
    /// bytes. It allocates `length` bytes, regardless of the input.
    pub(crate) fn decompress(self, bytes: &[u8], length: usize) -> Option<Vec<u8>> {
        let mut buffer = vec![0; length];
        let actual = match self {
            Self::None => return None,
            Self::Lz4 => lz4_flex::block::decompress_into(bytes, &mut buffer).ok()?,
            Self::Zstd => {
                // The decoder accepts several frames; a batch has exactly one.
                let frame = zstd::zstd_safe::find_frame_compressed_size(bytes).ok()?;
                if frame != bytes.len() {
                    return None;
                }
                DECOMPRESSORS
                    .with(Decompressor::new, |context| {
                        context.decompress_to_buffer(bytes, &mut buffer[..])
                    })
                    .ok()?
            }
        };
        (actual == length).then_some(buffer)
    }
}

/// Compresses `bytes` to a Zstandard frame whose optional fields record `codec`. Returns `None` if
/// the frame would be larger than the input.
fn zstd_frame(bytes: &[u8], level: i32, codec: KafkaCodec) -> Option<Vec<u8>> {
    let mut buffer = vec![0; bytes.len()];
    let compress = |context: &mut Compressor<'static>| {
        context.set_parameter(CParameter::CompressionLevel(level))?;
        context.set_parameter(CParameter::ChecksumFlag(codec != KafkaCodec::Zstd))?;
        context.set_parameter(CParameter::ContentSizeFlag(codec != KafkaCodec::Snappy))?;
        context.compress_to_buffer(bytes, &mut buffer[..])
    };
    let length = COMPRESSORS.with(|| Compressor::new(level), compress).ok()?;
    buffer.truncate(length);
    Some(buffer)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOTH: [Compression; 2] = [Compression::Lz4, Compression::Zstd];
    const RLE_BLOCK_BYTES: u32 = 128 << 10;

    /// A block of zeros that expands without limit: a literal, then a match of 255 bytes for each
    /// byte.
    fn lz4_bomb() -> Vec<u8> {
        let mut bomb = vec![0x1f, 0, 1, 0];
        bomb.resize(1 << 16, 0xff);
        bomb.extend([0, 0x50, 0, 0, 0, 0, 0]);
        bomb
    }

    /// A frame of 1 GiB of zeros, in blocks of one repeated byte.
    fn zstd_bomb() -> Vec<u8> {
        let mut bomb = vec![0x28, 0xb5, 0x2f, 0xfd, 0, 7 << 3];
        for block in 1..=8192 {
            let last = u32::from(block == 8192);
            bomb.extend_from_slice(&(RLE_BLOCK_BYTES << 3 | 1 << 1 | last).to_le_bytes()[..3]);
            bomb.push(0);
        }
        bomb
    }

    #[test]
    fn compression_round_trips() {
        let bytes = b"to be or not to be, ".repeat(50);
        for compression in BOTH {
            let compressed = compression.compress(&bytes).unwrap();
            assert!(compressed.len() < bytes.len() / 4);
            assert_eq!(compression.decompress(&compressed, bytes.len()).unwrap(), bytes);
            assert_eq!(compression.compress(b"short"), None, "it would grow");
        }
    }

    #[test]
    fn the_codec_of_the_producer_is_recorded() {
        for repeats in [10, 1000, 100_000] {
            let bytes = b"to be or not to be, ".repeat(repeats);
            for codec in [KafkaCodec::Gzip, KafkaCodec::Snappy, KafkaCodec::Zstd, KafkaCodec::Lz4] {
                let (compression, compressed) = Compression::compress_as(codec, &bytes).unwrap();
                assert_eq!(compression.codec(&compressed), codec);
                assert_eq!(compression.decompress(&compressed, bytes.len()).unwrap(), bytes);
            }
        }
    }

    #[test]
    fn a_wrong_length_is_rejected() {
        let bytes = b"to be or not to be, ".repeat(50);
        for compression in BOTH {
            let compressed = compression.compress(&bytes).unwrap();
            for length in [0, 1, bytes.len() - 1, bytes.len() + 1, 2 << 20] {
                assert_eq!(compression.decompress(&compressed, length), None, "{length}");
            }
        }
    }

    #[test]
    fn a_bomb_is_rejected_at_the_size_limit() {
        for (compression, bomb) in
            [(Compression::Lz4, lz4_bomb()), (Compression::Zstd, zstd_bomb())]
        {
            assert_eq!(compression.decompress(&bomb, 1000), None);
            assert_eq!(compression.decompress(&bomb, 2 << 20), None);
        }
        // With a large enough limit they decompress.
        let lz4 = lz4_bomb();
        let zstd = zstd_bomb();
        let length = 255 * ((1 << 16) - 4) + 1 + 4 + 15 + 5;
        assert!(Compression::Lz4.decompress(&lz4, length).is_some());
        let small = &zstd[..6 + 4 * 10];
        let mut ten_blocks = small.to_vec();
        ten_blocks[6 + 4 * 9] |= 1;
        assert!(Compression::Zstd.decompress(&ten_blocks, 10 << 17).is_some());
    }

    #[test]
    fn a_failure_does_not_affect_the_next_use() {
        let bytes = b"to be or not to be, ".repeat(50);
        let compressed = Compression::Zstd.compress(&bytes).unwrap();
        for cut in 0..compressed.len() {
            assert_eq!(Compression::Zstd.decompress(&compressed[..cut], bytes.len()), None);
            assert_eq!(Compression::Zstd.compress(&[7]), None);
            assert_eq!(Compression::Zstd.compress(&bytes), Some(compressed.clone()));
            assert_eq!(Compression::Zstd.decompress(&compressed, bytes.len()), Some(bytes.clone()));
        }
    }

    #[test]
    fn extra_and_skippable_frames_are_rejected() {
        let bytes = b"to be or not to be, ".repeat(50);
        let frame = Compression::Zstd.compress(&bytes).unwrap();
        let skipped = [0x50, 0x2a, 0x4d, 0x18, 1, 0, 0, 0, 9];
        let decompress =
            |bytes: Vec<u8>, length| Compression::Zstd.decompress(&bytes, length).is_some();
        assert!(decompress(frame.clone(), bytes.len()));
        assert!(!decompress([&frame[..], &frame].concat(), bytes.len() * 2));
        assert!(!decompress([&frame[..], &skipped].concat(), bytes.len()));
        assert!(!decompress([&skipped[..], &frame].concat(), bytes.len()));
        assert!(!decompress([&frame[..], &[0]].concat(), bytes.len()));
    }
}
