//! The interface between lanes and modules: a Wasm instance in production, and in tests a fake that
//! can block and fail.

use std::sync::Arc;

use logmill_model::{LogLevel, ModuleLimits, Timestamp, World};
use logmill_wasm::{
    BatchDriver, CallContext, Called, CancelFlag, Failure, Instance, InstanceOptions, Limits,
    Module,
};

use crate::modules::log::ModuleLog;
use crate::modules::seed::SeedKey;

/// One instance of a consumer.
pub trait Handler: Send {
    /// See [`Instance::handle_batch`].
    fn handle_batch(
        &mut self,
        driver: Box<dyn BatchDriver>,
    ) -> (Box<dyn BatchDriver>, Option<Result<Called, Failure>>);

    /// Whether the next call should go to a new instance.
    fn needs_replacement(&self) -> bool {
        false
    }

    /// The memory that it uses, in bytes.
    fn memory_bytes(&self) -> u64 {
        0
    }

    /// See [`Instance::footprint`].
    fn footprint(&self) -> u64 {
        self.memory_bytes()
    }
}

/// Creates instances of a consumer.
pub(crate) trait HandlerFactory: Send + Sync {
    /// Creates and initializes an instance.
    fn instantiate(&self, call: CallContext<'_>) -> Result<Box<dyn Handler>, Failure>;
}

impl Handler for Instance {
    fn handle_batch(
        &mut self,
        driver: Box<dyn BatchDriver>,
    ) -> (Box<dyn BatchDriver>, Option<Result<Called, Failure>>) {
        Self::handle_batch(self, driver)
    }

    fn needs_replacement(&self) -> bool {
        Self::needs_replacement(self)
    }

    fn memory_bytes(&self) -> u64 {
        Self::memory_bytes(self)
    }

    fn footprint(&self) -> u64 {
        Self::footprint(self)
    }
}

/// A module as one version of a deployment uses it.
#[derive(Clone)]
pub struct Guest {
    pub module: Module,
    pub world: World,
    pub limits: ModuleLimits,
    pub seed_key: SeedKey,
    pub config: Arc<[(String, String)]>,
    pub log: Arc<ModuleLog>,
    /// Cancels the calls of its instances.
    pub cancel: CancelFlag,
}

impl Guest {
    /// Creates and initializes an instance.
    pub(crate) fn instance(&self, call: CallContext<'_>) -> Result<Instance, Failure> {
        let Self { world, ref config, ref cancel, .. } = *self;
        let options = InstanceOptions { world, limits: Limits::from(self.limits), config, cancel };
        self.module.instantiate(options, call)
    }

    /// Like `instance`, but logs initialization output to the deployment's log.
    pub fn logged_instance(&self, now: Timestamp) -> Result<Instance, Failure> {
        let mut log = |level: LogLevel, text: &str| self.log.write(now, level, None, text);
        self.instance(CallContext {
            now,
            seed: self.seed_key.for_init(now),
            log: &mut log,
            state: None,
        })
    }
}

impl HandlerFactory for Guest {
    fn instantiate(&self, call: CallContext<'_>) -> Result<Box<dyn Handler>, Failure> {
        Ok(Box::new(self.instance(call)?))
    }
}
