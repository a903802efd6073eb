//! The interfaces that a component may import.
//!
//! WASI interfaces are allowed because languages need them. [`crate::wasi`] implements them without
//! access to files, sockets or variables.

use logmill_model::World;

/// The WIT package of modules.
const PACKAGE: &str = "logmill:module";
/// The exports of a module, one or more of them. Every 0.1 version of the package is accepted.
pub(crate) const EXPORTS: &str =
    "logmill:module/consumer@0.1.1, logmill:module/router@0.1.1, logmill:module/filter@0.1.1";
/// The allowed imports, formatted for error messages.
pub(crate) const IMPORTS: &str = "logmill:module/{log, clock, random, source}@0.1, for consumers also {state, idempotency, http, batch-source}, for stream modules also {keyed, tables}, and WASI 0.2's io, clocks, random, cli, filesystem and sockets";

/// The interfaces that any component may import. Those of batch calls are among them so that a consumer that
/// takes batches can share its component with a router or filter.
const OWN: [&str; 7] = ["types", "log", "clock", "random", "source", "batch-source", "settlement"];
/// Interfaces for consumers only.
const STATE: [&str; 5] = ["state", "idempotency", "http", "keyed", "tables"];
/// The implemented interfaces of WASI 0.2.
const WASI: [&str; 27] = [
    "wasi:cli/environment",
    "wasi:cli/exit",
    "wasi:cli/stderr",
    "wasi:cli/stdin",
    "wasi:cli/stdout",
    "wasi:cli/terminal-input",
    "wasi:cli/terminal-output",
    "wasi:cli/terminal-stderr",
    "wasi:cli/terminal-stdin",
    "wasi:cli/terminal-stdout",
    "wasi:clocks/monotonic-clock",
    "wasi:clocks/wall-clock",
    "wasi:filesystem/preopens",
    "wasi:filesystem/types",
    "wasi:io/error",
    "wasi:io/poll",
    "wasi:io/streams",
    "wasi:random/insecure",
    "wasi:random/insecure-seed",
    "wasi:random/random",
    "wasi:sockets/instance-network",
    "wasi:sockets/ip-name-lookup",
    "wasi:sockets/network",
    "wasi:sockets/tcp",
    "wasi:sockets/tcp-create-socket",
    "wasi:sockets/udp",
    "wasi:sockets/udp-create-socket",
];

/// The parts of an interface's name: `package:name/interface@version`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Interface<'a> {
    package: &'a str,
    name: &'a str,
    path: &'a str,
    version: &'a str,
}

impl<'a> Interface<'a> {
    /// None if `text` is not an interface's name.
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let (path, version) = text.split_once('@').unwrap_or((text, ""));
        let (package, name) = path.split_once('/')?;
        Some(Self { package, name, path, version })
    }

    /// Whether it is the interface `name` of our package, in any version.
    pub(crate) fn is(self, name: &str) -> bool {
        self.package == PACKAGE && self.name == name
    }

    /// The world that exports this, in any version.
    pub(crate) fn world(self) -> Option<World> {
        World::MODULE_WORLDS.into_iter().find(|world| self.is(world.as_str()))
    }

    /// Whether its version is compatible with ours.
    pub(crate) fn has_our_version(self) -> bool {
        self.version.starts_with("0.1.")
    }

    /// Whether a module may import it.
    pub(crate) fn is_granted(self) -> bool {
        if self.package == PACKAGE {
            let is_known = OWN.contains(&self.name) || self.is_state();
            return self.has_our_version() && is_known;
        }
        self.version.starts_with("0.2.") && WASI.contains(&self.path)
    }

    /// Whether only consumers may import it.
    pub(crate) fn is_state(self) -> bool {
        self.package == PACKAGE && STATE.contains(&self.name)
    }

    /// Whether it belongs to WASI.
    pub(crate) fn is_wasi(self) -> bool {
        self.package.starts_with("wasi:")
    }
}
