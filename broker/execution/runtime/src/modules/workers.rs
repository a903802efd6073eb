//! The two thread pools that run modules, and the memory by which their instances may grow.

use std::num::NonZero;
use std::sync::{Arc, LazyLock};

use super::pool::{GrowthBudget, Pool};
use crate::limits::{CONSUMER_GROWTH_MEMORY_PART, CONSUMER_NICENESS, FRONT_GROWTH_MEMORY_PART};

/// The memory by which the instances of consumer modules may grow, in all shards of the process.
static CONSUMER_GROWTH: LazyLock<Arc<GrowthBudget>> =
    LazyLock::new(|| growth_budget(CONSUMER_GROWTH_MEMORY_PART));
/// The memory by which the instances of routers and filters may grow, in all shards of the process.
/// It is separate so that no client waits for a consumer module.
static FRONT_GROWTH: LazyLock<Arc<GrowthBudget>> =
    LazyLock::new(|| growth_budget(FRONT_GROWTH_MEMORY_PART));

/// Creates a budget of the machine's memory divided by `part`.
fn growth_budget(part: u64) -> Arc<GrowthBudget> {
    GrowthBudget::new(logmill_platform::current().memory_bytes() / part)
}

/// The thread pools that run modules, which all deployments of a shard share.
pub struct Workers {
    /// The pool that runs consumer modules, at a lower priority.
    pub pool: Pool,
    /// The pool that runs routers, filters and expressions, for which a client usually waits.
    pub front_pool: Pool,
}

impl Workers {
    pub fn start() -> std::io::Result<Self> {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        Ok(Self {
            pool: Pool::start(cores, CONSUMER_NICENESS, Arc::clone(&CONSUMER_GROWTH))?,
            front_pool: Pool::start(cores, 0, Arc::clone(&FRONT_GROWTH))?,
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
