//! Compresses the records of batches, and decompresses them up to a limit.

use std::io::{Read, Write as _};

use bytes::Bytes;
use logmill_model::{Compression, KafkaCodec};
use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};

use super::BadBatch;

const GZIP: i16 = 1;
const SNAPPY: i16 = 2;
const LZ4: i16 = 3;
const ZSTD: i16 = 4;

/// The gzip level for fetch responses, whose size must stay within 1.2 times that of the producers'
/// batches at level 6. Lower levels miss distant repeats: on large JSON documents, level 5 yields
/// 1.08 times the producers' bytes, and level 2 yields 1.7 times.
const GZIP_LEVEL: u32 = 5;

/// The magic bytes with which Java clients start Snappy data. Two 4-byte versions follow, and then
/// blocks that each start with their length.
const SNAPPY_STREAM: &[u8] = b"\x82SNAPPY\0";

/// Returns the codec for the compression bits of a batch's attributes.
pub(super) fn codec(method: i16) -> KafkaCodec {
    match method {
        GZIP => KafkaCodec::Gzip,
        SNAPPY => KafkaCodec::Snappy,
        LZ4 => KafkaCodec::Lz4,
        ZSTD => KafkaCodec::Zstd,
        _ => KafkaCodec::Uncompressed,
    }
}

/// Compresses the records of a batch at a fast level, since each fetch repeats the work. Returns
/// the compression bits for the batch's attributes and the compressed bytes, or `None` if the
/// records stay uncompressed.
pub(super) fn compress(codec: KafkaCodec, bytes: &[u8]) -> Option<(i16, Vec<u8>)> {
    match codec {
        KafkaCodec::Uncompressed => None,
        KafkaCodec::Gzip => {
            let level = flate2::Compression::new(GZIP_LEVEL);
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), level);
            encoder.write_all(bytes).ok()?;
            Some((GZIP, encoder.finish().ok()?))
        }
        // One block without Java's framing, as librdkafka writes it.
        KafkaCodec::Snappy => Some((SNAPPY, snap::raw::Encoder::new().compress_vec(bytes).ok()?)),
        KafkaCodec::Lz4 => {
            // Java's client allocates a whole block for each batch.
            let frame = FrameInfo::new().block_size(BlockSize::Max64KB);
            let mut encoder = FrameEncoder::with_frame_info(frame, Vec::new());
            encoder.write_all(bytes).ok()?;
            Some((LZ4, encoder.finish().ok()?))
        }
        KafkaCodec::Zstd => Some((ZSTD, Compression::Zstd.compress(bytes)?)),
    }
}

/// Decompresses the records of a batch to at most `bytes_max` bytes. `method` is the compression
/// bits of the batch's attributes.
pub(super) fn decompress(method: i16, bytes: Bytes, bytes_max: usize) -> Result<Bytes, BadBatch> {
    let compressed = &bytes[..];
    match method {
        0 => Ok(bytes),
        GZIP => read_all(flate2::read::GzDecoder::new(compressed), bytes_max),
        SNAPPY => snappy(compressed, bytes_max),
        LZ4 => read_all(lz4_flex::frame::FrameDecoder::new(compressed), bytes_max),
        ZSTD => {
            let decoder = zstd::stream::read::Decoder::with_buffer(compressed);
            read_all(decoder.map_err(|_| CORRUPT)?, bytes_max)
        }
        _ => Err(BadBatch::Unsupported("unknown compression")),
    }
}

const CORRUPT: BadBatch = BadBatch::Corrupt("decompression failed");

fn read_all(decoder: impl Read, bytes_max: usize) -> Result<Bytes, BadBatch> {
    let mut read = Vec::new();
    let limit = bytes_max as u64 + 1;
    decoder.take(limit).read_to_end(&mut read).map_err(|_| CORRUPT)?;
    if read.len() > bytes_max { Err(BadBatch::TooLarge) } else { Ok(read.into()) }
}

fn snappy(compressed: &[u8], bytes_max: usize) -> Result<Bytes, BadBatch> {
    let Some(blocks) = compressed.strip_prefix(SNAPPY_STREAM) else {
        let mut read = Vec::new();
        snappy_block(compressed, bytes_max, &mut read)?;
        return Ok(read.into());
    };

    let mut read = Vec::new();
    let mut blocks = blocks.get(8..).ok_or(CORRUPT)?;
    while let Some((length, rest)) = blocks.split_first_chunk::<4>() {
        let length = u32::from_be_bytes(*length) as usize;
        let block = rest.get(..length).ok_or(CORRUPT)?;
        snappy_block(block, bytes_max, &mut read)?;
        blocks = &rest[length..];
    }
    Ok(read.into())
}

fn snappy_block(block: &[u8], bytes_max: usize, into: &mut Vec<u8>) -> Result<(), BadBatch> {
    let length = snap::raw::decompress_len(block).map_err(|_| CORRUPT)?;
    let start = into.len();
    if start + length > bytes_max {
        return Err(BadBatch::TooLarge);
    }
    into.resize(start + length, 0);
    snap::raw::Decoder::new().decompress(block, &mut into[start..]).map_err(|_| CORRUPT)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const JAVA_SNAPPY: i16 = -SNAPPY;

    fn compressed(method: i16, bytes: &[u8]) -> Bytes {
        let block = snap::raw::Encoder::new().compress_vec(bytes).unwrap();
        match method {
            GZIP => {
                let mut encoder = flate2::write::GzEncoder::new(Vec::new(), Default::default());
                encoder.write_all(bytes).unwrap();
                encoder.finish().unwrap().into()
            }
            SNAPPY => block.into(),
            // As Java's clients do.
            JAVA_SNAPPY => {
                let length = u32::try_from(block.len()).unwrap().to_be_bytes();
                [SNAPPY_STREAM, &[0, 0, 0, 1, 0, 0, 0, 1], &length, &block].concat().into()
            }
            LZ4 => {
                let mut encoder = FrameEncoder::new(Vec::new());
                encoder.write_all(bytes).unwrap();
                encoder.finish().unwrap().into()
            }
            _ => zstd::encode_all(bytes, 1).unwrap().into(),
        }
    }

    #[test]
    fn gzip_output_is_close_to_that_of_producers() {
        let path =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../../examples/data/github-webhooks.jsonl");
        let documents = &std::fs::read(path).unwrap()[..500_000];
        let (_, fetched) = compress(KafkaCodec::Gzip, documents).unwrap();
        let produced = compressed(GZIP, documents);
        assert!(
            fetched.len() * 10 <= produced.len() * 12,
            "{} / {}",
            fetched.len(),
            produced.len()
        );
    }

    #[test]
    fn every_method_is_read_and_none_grows_beyond_the_limit() {
        let bytes = vec![7; 100_000];
        for method in [GZIP, SNAPPY, JAVA_SNAPPY, LZ4, ZSTD] {
            let small = compressed(method, &bytes);
            assert!(small.len() < 10_000, "{method}");
            assert_eq!(decompress(method.abs(), small.clone(), bytes.len()).unwrap(), bytes);
            let limit = bytes.len() - 1;
            assert_eq!(decompress(method.abs(), small.clone(), limit), Err(BadBatch::TooLarge));
            for end in 0..small.len().min(200) {
                let cut = decompress(method.abs(), small.slice(..end), bytes.len());
                assert!(cut.is_err() || cut.is_ok_and(|output| output.len() < bytes.len()));
            }
        }
    }
}
