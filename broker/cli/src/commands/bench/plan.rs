//! The parameters of a benchmark, validated.

use clap::value_parser;
use logmill_model::limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, VALUE_BYTES_DEFAULT};
use serde::Serialize;

use super::payload::Payload;
use crate::codec::Codec;
use crate::quantity::{parse_bytes, parse_rate};
use crate::{Result, usage};

/// Maximum total size of the unacknowledged batches of all connections, in bytes. They are held in
/// memory.
const IN_FLIGHT_BYTES_MAX: usize = 1 << 30;

/// The benchmark workload. The JSON report uses the same field names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::Args, Serialize)]
pub(super) struct Plan {
    /// Number of records
    #[arg(long, value_name = "N", default_value_t = 500_000, value_parser = value_parser!(u64).range(1..))]
    pub(super) records: u64,
    /// Size of a record's value, e.g. 100 or 1KiB
    #[arg(long, value_name = "B", default_value = "1KiB", value_parser = parse_size)]
    pub(super) size: usize,
    /// Records per batch
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u32).range(1..))]
    pub(super) batch: u32,
    /// Number of connections, each with its own partition
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..=256))]
    pub(super) connections: u32,
    /// Maximum unacknowledged batches per connection
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = value_parser!(u32).range(1..=1024))]
    pub(super) in_flight: u32,
    /// Batch compression codec
    #[arg(long, value_enum, value_name = "none|lz4|zstd", default_value_t)]
    pub(super) compression: Codec,
    /// Records per second across all connections [default: no limit]
    #[arg(long, value_name = "N/s", value_parser = parse_rate)]
    pub(super) rate: Option<u64>,
}

/// Parses a size such as `1KiB`. A huge one is capped, so that later sums cannot overflow.
pub(super) fn parse_size(text: &str) -> Result<usize> {
    Ok(usize::try_from(parse_bytes(text)?).unwrap_or(usize::MAX).min(usize::MAX / 2))
}

impl Plan {
    /// Returns the plan if its records, batches and in-flight data are within their limits, and
    /// otherwise a usage error.
    pub(super) fn check(self) -> Result<Self> {
        let size = self.size;
        let size_max = VALUE_BYTES_DEFAULT - Payload::record_bytes(0);
        if size > size_max {
            return Err(usage(format!(
                "--size {size} is too large; at most {size_max} bytes fit a record"
            )));
        }

        let batch = self.batch as usize;
        let batch_max = Payload::records_max(size);
        if batch > batch_max {
            return Err(usage(format!(
                "--batch {batch} is too large; at most {batch_max} records of {size} bytes fit a batch"
            )));
        }

        let in_flight_bytes = u64::from(self.connections)
            * u64::from(self.in_flight)
            * Payload::batch_bytes(self.size, batch) as u64;
        if in_flight_bytes > IN_FLIGHT_BYTES_MAX as u64 {
            return Err(usage(format!(
                "in-flight data must be at most {IN_FLIGHT_BYTES_MAX} bytes, got {in_flight_bytes}; lower --batch, --connections or --in-flight"
            )));
        }
        Ok(self)
    }

    /// Returns the number of batches that the benchmark sends over all connections.
    pub(super) fn batches(&self) -> u64 {
        self.records.div_ceil(u64::from(self.batch))
    }

    /// Returns the number of records in the batch with this number. Only the last batch may be
    /// short.
    pub(super) fn records_of(&self, batch: u64) -> u32 {
        let before = batch * u64::from(self.batch);
        let left = self.records.saturating_sub(before).min(u64::from(self.batch));
        u32::try_from(left).unwrap_or(self.batch)
    }

    /// Returns the numbers of the batches that a connection sends. Batches are assigned
    /// round-robin.
    pub(super) fn batches_of(&self, connection: u32) -> impl Iterator<Item = u64> + use<> {
        (u64::from(connection)..self.batches()).step_by(self.connections as usize)
    }

    /// Returns the total size of all records' values, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.records * self.size as u64
    }
}

const _: () = assert!(IN_FLIGHT_BYTES_MAX > BATCH_BYTES_MAX);
const _: () = assert!(BATCH_RECORDS_MAX <= u32::MAX as usize);

#[cfg(test)]
mod tests {
    use super::*;

    const PLAN: Plan = Plan {
        records: 1000,
        size: 100,
        batch: 64,
        connections: 3,
        in_flight: 4,
        compression: Codec::None,
        rate: None,
    };

    #[test]
    fn every_record_is_sent_once_by_one_connection() {
        let mut batches: Vec<u64> =
            (0..3).flat_map(|connection| PLAN.batches_of(connection)).collect();
        batches.sort_unstable();
        assert_eq!(batches, (0..16).collect::<Vec<_>>());
        let records: u64 = batches.iter().map(|batch| u64::from(PLAN.records_of(*batch))).sum();
        assert_eq!(records, 1000);
        assert_eq!((PLAN.records_of(14), PLAN.records_of(15), PLAN.records_of(16)), (64, 40, 0));
        let few = Plan { records: 1, connections: 3, ..PLAN };
        assert_eq!((few.batches_of(0).count(), few.batches_of(2).count()), (1, 0));
    }

    #[test]
    fn oversized_plan_is_rejected_with_limit() {
        let fits = Plan { size: VALUE_BYTES_DEFAULT - Payload::record_bytes(0), batch: 1, ..PLAN };
        assert_eq!(fits.check().unwrap(), fits);
        let most = Payload::records_max(1024);
        let fits = Plan { size: 1024, batch: u32::try_from(most).unwrap(), ..PLAN };
        fits.check().unwrap();
        for (bad, says) in [
            (Plan { size: VALUE_BYTES_DEFAULT, ..PLAN }, "--size 1048576 is too large"),
            (Plan { batch: fits.batch + 1, ..fits }, "records of 1024 bytes fit a batch"),
            (Plan { batch: 65_537, size: 1, ..PLAN }, "--batch 65537 is too large"),
            (Plan { connections: 1024, in_flight: 1024, ..fits }, "lower --batch"),
        ] {
            assert!(bad.check().unwrap_err().to_string().contains(says), "{bad:?}");
        }
    }
}
