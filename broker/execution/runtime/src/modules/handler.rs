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

/// One instance of a consumer module.
pub trait Handler: Send {
    /// Invokes the module for each attempt that `driver` supplies. Returns the driver, and the
    /// result of its last attempt if the driver has not settled that. See
    /// [`Instance::handle_batch`].
    fn handle_batch(
        &mut self,
        driver: Box<dyn BatchDriver>,
    ) -> (Box<dyn BatchDriver>, Option<Result<Called, Failure>>);

    /// Whether the next invocation should go to a new instance.
    fn needs_replacement(&self) -> bool {
        false
    }

    /// Returns the memory that the instance uses, in bytes.
    fn memory_bytes(&self) -> u64 {
        0
    }

    /// Returns what the instance costs the process, in bytes, which may exceed its memory. See
    /// [`Instance::footprint`].
    fn footprint(&self) -> u64 {
        self.memory_bytes()
    }
}

/// Creates instances of a consumer module.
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

/// A compiled module, with the limits and the configuration of one version of a deployment.
#[derive(Clone)]
pub struct Guest {
    pub module: Module,
    /// The kind of module, such as a consumer or a router, which determines its interface.
    pub world: World,
    pub limits: ModuleLimits,
    pub seed_key: SeedKey,
    /// The names and values of the configuration that the module can read.
    pub config: Arc<[(String, String)]>,
    pub log: Arc<ModuleLog>,
    /// Cancels the running invocations of all instances that were created from this value or its
    /// clones.
    pub cancel: CancelFlag,
}

impl Guest {
    /// Returns a hash of the module and its configuration. Unlike the number of a version, it also
    /// identifies a module that is only being replayed.
    pub(crate) fn hash(&self) -> u64 {
        let mut text = self.module.description().digest.to_string();
        for (name, value) in self.config.iter() {
            text.extend(["\0", name.as_str(), "\0", value.as_str()]);
        }
        xxhash_rust::xxh3::xxh3_64(text.as_bytes())
    }

    /// Creates and initializes an instance.
    pub(crate) fn instance(&self, call: CallContext<'_>) -> Result<Instance, Failure> {
        let Self { world, ref config, ref cancel, .. } = *self;
        let options = InstanceOptions { world, limits: Limits::from(self.limits), config, cancel };
        self.module.instantiate(options, call)
    }

    /// Creates and initializes an instance at the time `now`. The lines that its `init` logs go to
    /// the deployment's log.
    ///
    /// # Errors
    /// Fails if the module cannot be instantiated or its `init` fails.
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
