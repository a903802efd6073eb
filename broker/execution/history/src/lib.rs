//! Replays, repairs and traces: the features that read the recorded history of one shard.
//!
//! Each commit of a lane records its *decisions* in the internal topic `_decisions`: the attempts
//! that the lane made, in order, with their clocks, their verdicts and a hash of their outputs.
//!
//! - A [`trace`] uses the decisions to show what happened to one record, or to one key.
//! - A [`replay`] runs a module on the recorded attempts again, and compares the outcomes. A
//!   *repair* is a replay whose result is applied to the deployment.
//! - The [`corrected`] view of a topic shows its records with the corrections that repairs have
//!   written.
//!
//! Start with [`replay`]. `broker/internals/replay.md` follows one repair through the code.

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
