//! Writes and reads the pages of `_repairs`.
//!
//! A repair may change millions of outcomes and keys, which fit neither one commit nor the memory. So it collects them in
//! *pages*, each an encoded array of values. It keeps these in temporary files until it is confirmed, and then logs them
//! one by one. A page has no effect until a [`RepairRecord`](logmill_state::internal::RepairRecord) refers to it.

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

/// The bytes that begin and end a CBOR array of indefinite length (RFC 8949, section 3.2.2).
const ARRAY_START: u8 = 0x9F;
const ARRAY_END: u8 = 0xFF;

/// Values that are yet to be logged.
pub(super) struct Pages {
    /// By their number, from 0.
    closed: SpillMap<Bytes>,
    closed_count: u64,
    /// The encoded values of the page that is being filled.
    open: Vec<u8>,
}

impl Pages {
    pub(super) fn new(db: &Database) -> Self {
        Self { closed: SpillMap::new(db), closed_count: 0, open: Vec::new() }
    }

    pub(super) fn push(&mut self, value: &impl Serialize) -> Result<()> {
        self.open.extend_from_slice(REPAIR_PAGE.body(&REPAIR_PAGE.encode(value))?);
        if self.open.len() >= REPAIR_PAGE_BYTES {
            self.close()?;
        }
        Ok(())
    }

    /// Ends the page that is being filled, so that it can leave the memory.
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

    /// Moves all values so far to `_repairs`.
    pub(super) fn write(&mut self, job: &Job) -> Result<()> {
        self.close()?;
        for page in self.closed.values(&[]) {
            job.check_running()?;
            job.wait(job.db.repair_pages.write_page(job.record.deployment, &page?))?;
        }
        *self = Self::new(&job.db);
        Ok(())
    }
}

/// Reads the values of the page at the offset `next` of `_repairs`, and moves `next` to the following page.
pub(super) fn read_page<T: DeserializeOwned>(job: &Job, next: &mut Offset) -> Result<Vec<T>> {
    job.check_running()?;
    Ok(job.wait(job.db.repair_pages.read_page(job.record.deployment, next))?)
}
