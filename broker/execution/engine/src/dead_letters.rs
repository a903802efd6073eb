//! Lists, redrives, edits and purges dead letters.
//!
//! Each status change is conditional on `_letters` being unchanged since it was read, so concurrent
//! changes are serialized and a dead letter is redriven only once.

use std::sync::Arc;

use logmill_runtime::supervisor::Supervisor;
use logmill_state::database::Database;
use parking_lot::Mutex;

mod consent;
mod edit;
mod find;
mod purge;
mod redrive;
mod scan;
mod shared;

pub use redrive::RedriveOptions;

/// Lists, redrives, edits and purges dead letters.
#[derive(Clone)]
pub struct DeadLetters {
    pub(crate) db: Arc<Database>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) shared: Arc<Mutex<shared::SharedIndex>>,
}
