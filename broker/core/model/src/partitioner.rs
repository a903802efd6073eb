//! The hash functions that map record keys to partitions.
//!
//! Logmill uses the same function as Kafka's Java client, so that the keys of a topic that is moved
//! from Kafka stay in their partitions. It also knows the functions of other Kafka clients, in
//! order to recognize how their records were partitioned.

use crate::named_enum;

named_enum! {
    /// The hash function with which a producer maps keys to partitions.
    ///
    /// Add new variants only at the end: cursors store sets of partitioners by their indices.
    Partitioner {
        /// MurmurHash2, as used by Logmill's own clients and by Kafka's Java client.
        Murmur2 = "murmur2",
        /// CRC-32, the default of librdkafka, and therefore of confluent-kafka for Python, Go and
        /// .NET.
        Crc32 = "crc32",
        /// FNV-1a, the default of the Go clients Sarama and kafka-go.
        Fnv1a = "fnv1a",
    }
}

impl Partitioner {
    /// Returns the partition of `key` in a topic with this many `partitions`. A count of 0 is
    /// treated as 1.
    pub fn partition(self, key: &[u8], partitions: u32) -> u32 {
        let hash = match self {
            Self::Murmur2 => return partition_of_key(key, partitions),
            Self::Crc32 => crc32fast::hash(key),
            Self::Fnv1a => {
                let step =
                    |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
                key.iter().fold(0x811c_9dc5, step).cast_signed().unsigned_abs()
            }
        };
        hash % partitions.max(1)
    }
}

/// Computes the 32-bit MurmurHash2 as Apache Kafka does
/// (`org.apache.kafka.common.utils.Utils.murmur2`).
pub fn murmur2(data: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const M: u32 = 0x5bd1_e995;
    const R: u32 = 24;

    #[expect(
        clippy::cast_possible_truncation,
        reason = "keys are far below 4 GiB; Kafka truncates alike"
    )]
    let mut hash = SEED ^ data.len() as u32;
    let mut words = data.chunks_exact(4);
    for word in words.by_ref() {
        let mut k = u32::from_le_bytes([word[0], word[1], word[2], word[3]]);
        k = k.wrapping_mul(M);
        k ^= k >> R;
        k = k.wrapping_mul(M);
        hash = hash.wrapping_mul(M) ^ k;
    }

    let tail = words.remainder();
    if !tail.is_empty() {
        for (index, byte) in tail.iter().enumerate() {
            hash ^= u32::from(*byte) << (8 * index);
        }
        hash = hash.wrapping_mul(M);
    }

    hash ^= hash >> 13;
    hash = hash.wrapping_mul(M);
    hash ^ (hash >> 15)
}

/// Returns the partition to which Logmill assigns `key` in a topic with this many `partitions`. A
/// count of 0 is treated as 1.
pub fn partition_of_key(key: &[u8], partitions: u32) -> u32 {
    (murmur2(key) & 0x7fff_ffff) % partitions.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values of Kafka's own `UtilsTest.testMurmur2`.
    #[test]
    fn the_hash_is_kafkas() {
        for (text, hash) in [
            ("21", -973_932_308),
            ("foobar", -790_332_482),
            ("a-little-bit-long-string", -985_981_536),
            ("a-little-bit-longer-string", -1_486_304_829),
            ("lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971),
        ] {
            assert_eq!(murmur2(text.as_bytes()).cast_signed(), hash, "{text}");
        }
    }

    /// The check values of CRC-32/ISO-HDLC and of FNV-1a; Sarama takes the latter as signed.
    #[test]
    fn other_clients_use_their_standard_hashes() {
        assert_eq!(Partitioner::Crc32.partition(b"123456789", u32::MAX), 0xcbf4_3926);
        assert_eq!(
            Partitioner::Fnv1a.partition(b"foobar", u32::MAX),
            0xbf9c_f968_u32.wrapping_neg()
        );
    }

    #[test]
    fn a_key_has_one_partition_in_range() {
        for partitions in 1..20 {
            assert!(partition_of_key(b"octo-org/octo-repo", partitions) < partitions);
        }
    }
}
