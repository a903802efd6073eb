//! A *module*: a user's WebAssembly component that is compiled and linked, and ready to be
//! instantiated.
//!
//! A module in an interpreted language consists of the interpreter and a last *source section*.
//! Modules that differ only in that section share their compiled code.

use std::sync::Arc;

use logmill_model::{FailureReason, ModuleDescription, ModuleDigest};
use wasmtime::component::InstancePre;

use crate::check::Extensions;
use crate::host::Host;
use crate::shared::Shared;
use crate::{CallContext, Failure, Instance, InstanceOptions, failure};

/// A component that was checked, compiled and linked. Clones share the code.
#[derive(Clone, derive_more::Debug)]
#[debug("Module({:?})", code.description)]
pub struct Module {
    code: Arc<Code>,
    shared: Arc<Shared>,
    /// The number of linear memories that an instance has.
    memories: u32,
}

/// The compiled code shared by clones of a module.
pub(crate) struct Code {
    pub description: ModuleDescription,
    pub extensions: Extensions,
    /// The linked code, which all modules with the same `code_digest` share.
    pub pre: Arc<InstancePre<Host>>,
    /// The digest of the module without its source section.
    pub code_digest: ModuleDigest,
    /// The content of the module's source section, which its code reads through `host.source`.
    pub source: Option<Arc<[u8]>>,
}

impl Module {
    pub(crate) fn new(code: Code, shared: Arc<Shared>) -> Self {
        let required = code.pre.component().resources_required();
        let memories = required.map_or(1, |required| required.num_memories);
        Self { code: Arc::new(code), shared, memories }
    }

    /// The digest that identifies the module's compiled code. Modules that differ only in their
    /// source section have the same one.
    pub fn code_digest(&self) -> ModuleDigest {
        self.code.code_digest
    }

    /// The memory in bytes that the module's compiled code and data take.
    pub fn code_bytes(&self) -> u64 {
        let image = self.code.pre.component().image_range();
        (image.end.addr() - image.start.addr()) as u64
    }

    /// The size in bytes of the module's source section; 0 if it has none.
    pub fn source_bytes(&self) -> u64 {
        self.code.source.as_ref().map_or(0, |source| source.len() as u64)
    }

    /// The number of linear memories that an instance has. The initial content of each may take a
    /// file descriptor.
    pub fn memories(&self) -> u32 {
        self.memories
    }

    /// Whether other clones of this module exist.
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.code) > 1
    }

    /// The module's digest, worlds, imports and compile time.
    pub fn description(&self) -> &ModuleDescription {
        &self.code.description
    }

    /// Creates an instance and runs its `init`, together within
    /// [`Limits::init_deadline_ms`](crate::Limits::init_deadline_ms).
    ///
    /// # Errors
    /// If the module doesn't export the world, violates a limit, traps, is canceled, or `init`
    /// returns an error. `instance_lost` is always set.
    pub fn instantiate(
        &self,
        options: InstanceOptions<'_>,
        call: CallContext<'_>,
    ) -> Result<Instance, Failure> {
        let world = options.world;
        let worlds = &self.description().worlds;
        if !worlds.contains(&world) {
            let known: Vec<_> = worlds.iter().map(|world| world.as_str()).collect();
            let detail =
                format!("the module is not a {world}; it can be used as {}", known.join(", "));
            return Err(failure::lost(FailureReason::Trap, detail));
        }
        Instance::start(&self.shared, &self.code, options, call)
    }
}
