//! Writes and reads the pages of `_repairs`, the internal topic in which a repair logs its changes.
//!
//! A repair may change millions of outcomes and keys, which fit neither one commit nor the memory.
//! So it collects them in *pages*, each an encoded array of values. It keeps these in temporary
//! files until it is confirmed, and then logs them one by one. A page has no effect until a
//! [`RepairRecord`](logmill_state::internal::RepairRecord) refers to it.

use bytes::Bytes;
use logmill_model::Offset;
use logmill_state::database::Database;
use logmill_state::internal::REPAIR_PAGE;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Result;
use super::job::Job;
use crate::limits::REPAIR_PAGE_BYTES;
use crate::spill::SpillMap;

/// The byte that begins a CBOR array of indefinite length (RFC 8949, section 3.2.2).
const ARRAY_START: u8 = 0x9F;
/// The byte that ends a CBOR array of indefinite length.
const ARRAY_END: u8 = 0xFF;

/// A buffer of values that are not logged in `_repairs` yet, divided into pages.
pub(super) struct Pages {
    /// The complete pages, by their sequence number from 0.
    closed: SpillMap<Bytes>,
    closed_count: u64,
    /// The encoded values of the page that is being filled.
    open: Vec<u8>,
}

impl Pages {
    pub(super) fn new(db: &Database) -> Self {
        Self { closed: SpillMap::new(db), closed_count: 0, open: Vec::new() }
    }

    /// Appends a value, and closes the current page once it has reached [`REPAIR_PAGE_BYTES`].
    pub(super) fn push(&mut self, value: &impl Serialize) -> Result<()> {
        self.open.extend_from_slice(REPAIR_PAGE.body(&REPAIR_PAGE.encode(value))?);
        if self.open.len() >= REPAIR_PAGE_BYTES {
            self.close()?;
        }
        Ok(())
    }

    /// Closes the page that is being filled, so that it can spill to disk.
    pub(super) fn close(&mut self) -> Result<()> {
        if self.open.is_empty() {
            return Ok(());
        }
        let values = std::mem::take(&mut self.open);
        let page = REPAIR_PAGE.value(&[&[ARRAY_START][..], &values, &[ARRAY_END]].concat());
        self.closed.insert(&[self.closed_count], &page)?;
        self.closed_count += 1;
        Ok(())
    }

    /// Logs all buffered values in `_repairs`, and empties the buffer.
    pub(super) fn write(&mut self, job: &Job) -> Result<()> {
        self.close()?;
        for page in self.closed.values(&[]) {
            job.check_running()?;
            job.block_on(job.db.repair_pages.write_page(job.record.deployment, &page?))?;
        }
        *self = Self::new(&job.db);
        Ok(())
    }
}

/// Reads the values of the page at the offset `next` of `_repairs`, and moves `next` to the following page.
pub(super) fn read_page<T: DeserializeOwned>(job: &Job, next: &mut Offset) -> Result<Vec<T>> {
    job.check_running()?;
    Ok(job.block_on(job.db.repair_pages.read_page(job.record.deployment, next))?)
}
