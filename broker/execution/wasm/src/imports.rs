//! The interfaces that a component may import.
//!
//! WASI interfaces are allowed because languages need them. [`crate::wasi`] implements them without
//! access to files, sockets or variables.

use logmill_model::World;

/// The WIT package of modules.
const PACKAGE: &str = "logmill:module";
/// The versions of [`PACKAGE`] that this broker implements begin with this.
const VERSION_PREFIX: &str = "1.0.";
/// The optional WIT package of the batch call. A component may use any version of it.
const BATCH_PACKAGE: &str = "logmill:batch";
/// The versions of [`BATCH_PACKAGE`] that this broker implements begin with this.
const BATCH_VERSION_PREFIX: &str = "0.1.";

/// The exports of a module, one or more of them, formatted for error messages.
pub(crate) const EXPORTS: &str =
    "logmill:module/consumer@1.0.0, logmill:module/router@1.0.0, logmill:module/filter@1.0.0";
/// The allowed imports, formatted for error messages.
pub(crate) const IMPORTS: &str = "logmill:module/host@1.0, for consumers also {lane-state, idempotency, http} and logmill:batch, for stream modules also keyed-state, and WASI 0.2's io, clocks, random, cli, filesystem and sockets";

/// The interfaces of [`PACKAGE`] that any component may import.
const OWN: [&str; 2] = ["types", "host"];
/// The interfaces of [`PACKAGE`] for consumers only.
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

    /// Whether it belongs to our package, but in a version that this broker does not implement.
    pub(crate) fn has_other_version(self) -> bool {
        self.package == PACKAGE && !self.version.starts_with(VERSION_PREFIX)
    }

    /// Whether its version precedes the first stable one.
    pub(crate) fn is_prerelease(self) -> bool {
        self.version.starts_with("0.")
    }

    /// Whether it is the interface `name` of the batch package, in a version that this broker implements.
    pub(crate) fn is_batch(self, name: &str) -> bool {
        self.package == BATCH_PACKAGE && self.name == name && !self.is_unknown_batch()
    }

    /// Whether it belongs to a version of the batch package that this broker does not implement.
    pub(crate) fn is_unknown_batch(self) -> bool {
        self.package == BATCH_PACKAGE && !self.version.starts_with(BATCH_VERSION_PREFIX)
    }

    /// Whether a module may import it, if it has no [other version](Self::has_other_version).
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

    /// Whether only consumers may import it.
    pub(crate) fn is_state(self) -> bool {
        self.package == PACKAGE && STATE.contains(&self.name)
    }

    /// Whether it belongs to WASI.
    pub(crate) fn is_wasi(self) -> bool {
        self.package.starts_with("wasi:")
    }
}
