//! Takes a rebuild through its states.

use std::sync::Arc;

use logmill_runtime::lanes::deployment_store::DeploymentStore;
use logmill_runtime::supervisor::Supervisor;
use logmill_wire::{RebuildDescription, RebuildState};
use tokio::time::{sleep, timeout};

use super::recompute::Recomputation;
use super::{Rebuild, difference, reason_of, rejected};
use crate::limits::{
    REBUILD_CHECK_EVERY, REBUILD_CONFIRM_WAIT, REBUILD_LAST_ROUND_RECORDS, REBUILD_ROUNDS_MAX,
};
use crate::replay::spawn_background;
use crate::{Error, StateError};

const PANICKED: &str = "a rebuild of module state panicked";

pub(super) async fn run(rebuild: Arc<Rebuild>, supervisor: Arc<Supervisor>) {
    let mut work = Box::pin(execute_reporting_panics(&rebuild, &supervisor));
    let result = loop {
        tokio::select! {
            result = &mut work => break result,
            () = sleep(REBUILD_CHECK_EVERY) => rebuild.check_basis(),
        }
    };
    rebuild.status.send_modify(|status| match result {
        _ if status.state.has_ended() => {}
        Ok(()) => status.state = RebuildState::Done,
        Err(error) => {
            (status.state, status.reason) = (RebuildState::Failed, Some(reason_of(error)));
        }
    });
    let RebuildDescription { name, state, reason, .. } = rebuild.describe();
    tracing::info!(deployment = %name, %state, reason, "the rebuild of module state has ended");
}

async fn execute_reporting_panics(
    rebuild: &Arc<Rebuild>,
    supervisor: &Supervisor,
) -> Result<(), Error> {
    let Rebuild { db, name, .. } = &**rebuild;
    let work = Box::pin(execute(rebuild, supervisor));
    let caught = supervisor.catch_panic("rebuild", name, work).await;
    let result = caught.map_err(|_| StateError::Panicked(PANICKED))?;
    if let Err(Error::State(StateError::Panicked(cause))) = &result {
        db.report_panic("rebuild", Some(name), cause);
    }
    result
}

async fn execute(rebuild: &Arc<Rebuild>, supervisor: &Supervisor) -> Result<(), Error> {
    let former = rebuild.record.former_inputs.topics.iter();
    let sources = rebuild.version.settings.on.iter().chain(former).cloned().collect();
    let _hold = rebuild.db.hold_starts(sources).await;
    let digest = rebuild.version.digest.ok_or_else(|| rejected("the version has no module"))?;
    let module = supervisor.modules.get(digest).await?;
    let store = recovered_store(rebuild, supervisor).await?;
    let mut work = Box::new(Recomputation::new(rebuild, module, &store).await?);
    let mut status = rebuild.status.subscribe();
    while rebuild.status.borrow().state == RebuildState::Running {
        work = compare(work).await?;
        rebuild.advance(RebuildState::Running, RebuildState::Ready);
        let answer = status.wait_for(|status| status.state != RebuildState::Ready);
        if timeout(REBUILD_CONFIRM_WAIT, answer).await.is_err() {
            let why = format!("it was not confirmed within {}s", REBUILD_CONFIRM_WAIT.as_secs());
            rebuild.abandon(RebuildState::Failed, Some(why));
        }
    }
    rebuild.check_stop()?;
    // Each round leaves less to do while the lanes are stopped.
    for _ in 0..REBUILD_ROUNDS_MAX {
        let before = rebuild.describe().counts.records;
        work = compare(work).await?;
        if rebuild.describe().counts.records - before <= REBUILD_LAST_ROUND_RECORDS {
            break;
        }
    }
    let _control = supervisor.control.lock(&rebuild.name).await;
    rebuild.check_stop()?;
    rebuild.require_basis()?;
    supervisor.stop_lanes(&rebuild.name).await;
    let swapped = swap(rebuild, supervisor, work).await;
    if !supervisor.stopping.is_canceled() {
        supervisor.activate(&rebuild.name).await;
    }
    swapped
}

/// Swaps the state of the stopped lanes. They wait for this, so it has normal priority.
async fn swap(
    rebuild: &Rebuild,
    supervisor: &Supervisor,
    mut work: Box<Recomputation>,
) -> Result<(), Error> {
    let store = recovered_store(rebuild, supervisor).await?;
    let swap = store.swaps.begin().await;
    let staged = tokio::task::spawn_blocking(move || difference::commit(&mut work, swap));
    let committed = staged.await.map_err(|_| Error::State(StateError::Panicked(PANICKED)));
    // Applies the staged keys, or deletes them after an error.
    let settled = store.recover(&rebuild.db).await;
    committed??;
    settled.map_err(|error| {
        let error = Error::from(error).log_and_redact();
        rejected(format!("the swap is committed, and the lanes complete it when they can: {error}"))
    })
}

async fn recovered_store(
    rebuild: &Rebuild,
    supervisor: &Supervisor,
) -> Result<Arc<DeploymentStore>, Error> {
    let running = supervisor.get(&rebuild.name);
    let running = running.ok_or_else(|| StateError::StateNotReady(rebuild.name.clone()))?;
    let store = running.deployment_store(rebuild.record.id);
    store.recover(&rebuild.db).await?;
    Ok(store)
}

/// Catches up and compares on a thread that uses only spare CPU.
async fn compare(mut work: Box<Recomputation>) -> Result<Box<Recomputation>, Error> {
    let result = spawn_background("rebuild", move || difference::compare(&mut work).map(|()| work));
    let result = result.map_err(|error| rejected(format!("failed to spawn a thread: {error}")))?;
    result.await.map_err(|_| StateError::Panicked(PANICKED))?
}
