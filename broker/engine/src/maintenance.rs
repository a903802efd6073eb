//! Background maintenance: retention, snapshots, and support for the log's own maintenance.

pub(crate) mod expired;
mod log_host;
pub(crate) mod retention;
pub(crate) mod snapshots;

use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::Engine;
use crate::modules::unused;
use crate::schedules;

/// Starts the tasks that use the engine itself.
pub(crate) fn start(engine: &Engine, stop: &watch::Receiver<bool>) -> [JoinHandle<()>; 3] {
    [
        tokio::spawn(idle_groups::run(engine.weak(), stop.clone())),
        tokio::spawn(schedules::run(engine.weak(), stop.clone())),
        tokio::spawn(unused::run(engine.weak(), stop.clone())),
    ]
}
