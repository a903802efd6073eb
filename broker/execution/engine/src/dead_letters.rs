//! Lists, redrives, edits and purges dead letters.
//!
//! A *dead letter* is a record on which a deployment has failed for good, stored in its dead-letter
//! topic. It is *open* until it is *redriven* (sent back to the deployment) or *purged*
//! (dismissed). The internal topic `_letters` stores these statuses.
//!
//! Each status change is conditional on `_letters` being unchanged since it was read, so concurrent
//! changes are serialized and a dead letter is redriven only once.

use std::sync::Arc;

use logmill_runtime::supervisor::Supervisor;
use logmill_state::database::Database;
use parking_lot::Mutex;

mod binding;
mod consent;
mod edit;
mod find;
mod purge;
mod redrive;
mod scan;
mod shared;
mod window;

pub(crate) use purge::purge_open;
pub use redrive::RedriveOptions;

/// The handle for listing, redriving, editing and purging dead letters.
#[derive(Clone)]
pub struct DeadLetters {
    pub(crate) db: Arc<Database>,
    pub(crate) supervisor: Arc<Supervisor>,
    /// Which deployment each dead letter belongs to, in topics that several deployments share.
    pub(crate) shared: Arc<Mutex<shared::SharedIndex>>,
}
