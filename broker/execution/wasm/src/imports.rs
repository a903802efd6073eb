//! The names of the WIT interfaces that a component may import or export.
//!
//! Logmill's own interfaces are in the WIT package `logmill:module`, and in the optional *batch
//! package* `logmill:batch`. WASI interfaces are allowed because languages need them.
//! [`crate::host::wasi`] implements them without access to files, sockets or environment variables.

use logmill_model::World;

/// The WIT package of modules.
const PACKAGE: &str = "logmill:module";
/// The prefix of the versions of [`PACKAGE`] that this broker implements.
const VERSION_PREFIX: &str = "1.0.";
/// The optional WIT package with which a consumer handles many records in one invocation. A
/// component may use any version of it.
const BATCH_PACKAGE: &str = "logmill:batch";
/// The prefix of the versions of [`BATCH_PACKAGE`] that this broker implements.
const BATCH_VERSION_PREFIX: &str = "0.1.";

/// The interfaces of which a module must export at least one, formatted for error messages.
pub(crate) const EXPORTS: &str =
    "logmill:module/consumer@1.0.0, logmill:module/router@1.0.0, logmill:module/filter@1.0.0";
/// The allowed imports, formatted for error messages.
pub(crate) const IMPORTS: &str = "logmill:module/host@1.0, for consumers also {lane-state, idempotency, http} and logmill:batch, for stream modules also keyed-state, and WASI 0.2's io, clocks, random, cli, filesystem and sockets";

/// The interfaces of [`PACKAGE`] that any component may import.
const OWN: [&str; 2] = ["types", "host"];
/// The interfaces of [`PACKAGE`] that only consumers may import.
const STATE: [&str; 4] = ["lane-state", "idempotency", "http", "keyed-state"];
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
    /// The full name without the version: `package:name/interface`.
    path: &'a str,
    /// The version; empty if the name has none.
    version: &'a str,
}

impl<'a> Interface<'a> {
    /// Splits the name of an import or export. Returns `None` if it is not the name of an
    /// interface.
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let (path, version) = text.split_once('@').unwrap_or((text, ""));
        let (package, name) = path.split_once('/')?;
        Some(Self { package, name, path, version })
    }

    /// Whether this is the interface `name` of `logmill:module`, in any version.
    pub(crate) fn is(self, name: &str) -> bool {
        self.package == PACKAGE && self.name == name
    }

    /// The world (consumer, router or filter) that a component implements by exporting this
    /// interface, in any version. Returns `None` for other interfaces.
    pub(crate) fn world(self) -> Option<World> {
        World::MODULE_WORLDS.into_iter().find(|world| self.is(world.as_str()))
    }

    /// Whether this interface belongs to a version of `logmill:module` that this broker does not
    /// implement.
    pub(crate) fn has_other_version(self) -> bool {
        self.package == PACKAGE && !self.version.starts_with(VERSION_PREFIX)
    }

    /// Whether the interface's version precedes 1.0.
    pub(crate) fn is_prerelease(self) -> bool {
        self.version.starts_with("0.")
    }

    /// Whether this is the interface `name` of the batch package, in a version that this broker
    /// implements.
    pub(crate) fn is_batch(self, name: &str) -> bool {
        self.package == BATCH_PACKAGE && self.name == name && !self.is_unknown_batch()
    }

    /// Whether this interface belongs to a version of the batch package that this broker does not
    /// implement.
    pub(crate) fn is_unknown_batch(self) -> bool {
        self.package == BATCH_PACKAGE && !self.version.starts_with(BATCH_VERSION_PREFIX)
    }

    /// Whether a module may import this interface. The version of `logmill:module` is [checked
    /// separately](Self::has_other_version).
    pub(crate) fn is_granted(self) -> bool {
        if self.package == PACKAGE {
            return OWN.contains(&self.name) || self.is_state();
        }
        // Any component may import these, so that a consumer can share its component with a router or filter.
        if self.package == BATCH_PACKAGE {
            return self.is_batch("batch-source") || self.is_unknown_batch();
        }
        self.version.starts_with("0.2.") && WASI.contains(&self.path)
    }

    /// Whether this is one of the interfaces that only consumers may import.
    pub(crate) fn is_state(self) -> bool {
        self.package == PACKAGE && STATE.contains(&self.name)
    }

    /// Whether this interface belongs to WASI.
    pub(crate) fn is_wasi(self) -> bool {
        self.package.starts_with("wasi:")
    }
}
