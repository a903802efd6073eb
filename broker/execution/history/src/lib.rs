//! Reads and repeats what the lanes of one shard have done.
//!
//! Each commit of a lane records its decisions. A [`trace`] shows them for one record, and a [`replay`] runs a
//! module on them again and compares the outcomes. A repair is a replay whose result is applied. The
//! [`corrected`] view of a topic shows its records as repairs have corrected them.

#![forbid(unsafe_code)]

pub mod backward;
pub mod corrected;
mod error;
pub mod limits;
pub mod replay;
mod spill;
pub mod state_value;
pub mod trace;

pub use error::Error;
pub use logmill_catalog::Error as CatalogError;
pub use logmill_runtime::Error as RuntimeError;
pub use logmill_state::Error as StateError;
