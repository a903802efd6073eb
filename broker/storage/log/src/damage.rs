//! Data corruption: detection, reporting and loss acceptance.

mod accepted;
pub(crate) mod corruption;
mod file_check;
pub(crate) mod inspect;
pub(crate) mod scrubber;

pub(crate) use accepted::AcceptedLosses;
pub(crate) use corruption::{Corruptions, MISSING_BYTES_MAX, entries_in};
pub(crate) use file_check::{EntryRead, read_entry};
