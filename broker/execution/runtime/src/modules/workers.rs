//! The threads and the memory that modules run with.

use std::num::NonZero;
use std::sync::Arc;

use tokio::sync::Semaphore;

use super::pool::Pool;
use crate::limits::{CONSUMER_NICENESS, INSTANCES_MAX, INSTANCES_MEMORY_PART};

/// Shared by all deployments of an engine.
pub struct Workers {
    /// Runs consumers.
    pub pool: Pool,
    /// Runs routers and filters, for which a client waits.
    pub front_pool: Pool,
    /// Permits for the instances that lanes cache between runs: one per MiB, at least one each.
    pub(crate) instances: Arc<Semaphore>,
}

impl Workers {
    pub fn start() -> std::io::Result<Self> {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        Ok(Self {
            pool: Pool::start(cores, CONSUMER_NICENESS)?,
            front_pool: Pool::start(cores, 0)?,
            instances: Arc::new(Semaphore::new(instances_mib_max())),
        })
    }

    /// Stops the threads of both pools.
    pub fn close(&self) {
        self.pool.close();
        self.front_pool.close();
    }
}

impl Drop for Workers {
    /// Stops the threads even if the engine's startup failed or its shutdown timed out.
    fn drop(&mut self) {
        self.close();
    }
}

/// The memory budget for instances that lanes cache, in MiB.
fn instances_mib_max() -> usize {
    let mib = (logmill_platform::current().memory_bytes() / INSTANCES_MEMORY_PART) >> 20;
    usize::try_from(mib).map_or(INSTANCES_MAX, |mib| mib.clamp(1, INSTANCES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Error, StateError};

    #[tokio::test]
    async fn dropping_the_workers_closes_their_pools() {
        let workers = Workers::start().unwrap();
        let pools = [workers.pool.clone(), workers.front_pool.clone()];
        drop(workers);
        for pool in pools {
            assert!(matches!(
                pool.run(None, || ()).await,
                Err(Error::State(StateError::ShuttingDown))
            ));
        }
    }
}
