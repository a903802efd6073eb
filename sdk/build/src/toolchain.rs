//! Finds a Rust standard library for WebAssembly, or installs it.
//!
//! Installed toolchains are preferred: the active toolchain's target, then Debian's compiler, for
//! which cargo builds the standard library from source. Otherwise the target is installed with
//! rustup or, as a last resort, from Debian's packages.

mod machine;

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Error, Options};
use machine::{Machine, ThisMachine};

/// The Rust target for which modules are compiled.
pub(crate) const TARGET: &str = "wasm32-unknown-unknown";
/// The command that installs the target with rustup, as messages show it.
pub(crate) const RUSTUP_COMMAND: &str = "rustup target add wasm32-unknown-unknown";
/// The command that installs Debian's compiler and the source of its standard library, as messages
/// show it.
pub(crate) const APT_COMMAND: &str = "apt-get update && apt-get install rustc-web rust-web-src";

/// A Rust compiler that can build modules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Toolchain {
    /// The active toolchain, which has the WebAssembly target installed.
    Active,
    /// Debian's compiler. It has the standard library only as source, and must be told where a
    /// linker is.
    Debian { rustc: PathBuf, linker: PathBuf },
}

impl Toolchain {
    /// Adds the environment variables and arguments that select this toolchain to a Cargo build
    /// command.
    pub(crate) fn apply(&self, command: &mut Command) {
        match self {
            Self::Active => {}
            Self::Debian { rustc, linker } => {
                // A stable compiler needs this to build a standard library.
                command
                    .env("RUSTC", rustc)
                    .env("RUSTC_BOOTSTRAP", "1")
                    .env("CARGO_TARGET_WASM32_UNKNOWN_UNKNOWN_LINKER", linker)
                    .args(["-Z", "build-std=std,panic_abort"])
                    // Modules can't unwind or capture backtraces, whose crates are slow to build.
                    .args(["-Z", "build-std-features="]);
            }
        }
    }
}

/// A tool that can install the WebAssembly target for Rust.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Installer {
    Rustup,
    Apt,
}

impl Installer {
    /// Returns the installer's command as a user would type it.
    fn command(self) -> &'static str {
        match self {
            Self::Rustup => RUSTUP_COMMAND,
            Self::Apt => APT_COMMAND,
        }
    }
}

/// Returns a toolchain that can build the crate in `dir`. It installs one if necessary and allowed.
pub(crate) fn find(dir: &Path, options: &Options<'_>) -> Result<Toolchain, Error> {
    search(&mut ThisMachine { dir, options }, options)
}

/// Returns an installed toolchain of `machine`, or else tries each allowed installer in turn. The
/// error lists what was tried.
fn search(machine: &mut dyn Machine, options: &Options<'_>) -> Result<Toolchain, Error> {
    if let Some(toolchain) = installed(machine)? {
        return Ok(toolchain);
    }
    if !options.install {
        let tried = format!(" ({}=1 forbids installing one)", crate::NO_INSTALL_VARIABLE);
        return Err(Error::NoTarget { tried });
    }

    let mut tried = String::new();
    for installer in [Installer::Rustup, Installer::Apt] {
        if !machine.has_installer(installer) {
            continue;
        }
        let command = installer.command();
        if installer == Installer::Apt && !(options.may_install)(command) {
            tried += " (installing system packages was not confirmed)";
            continue;
        }
        options.note(&format!("the Rust target {TARGET} is missing; running `{command}`"));
        match machine.install(installer) {
            Err(why) => tried += &format!(" (`{command}` failed: {why})"),
            Ok(()) => match installed(machine)? {
                Some(toolchain) => return Ok(toolchain),
                None => tried += &format!(" (`{command}` did not install it)"),
            },
        }
    }
    Err(Error::NoTarget { tried })
}

/// Returns the preferred toolchain among those that are already installed, if there is one.
fn installed(machine: &dyn Machine) -> Result<Option<Toolchain>, Error> {
    if machine.active_toolchain_has_target()? {
        return Ok(Some(Toolchain::Active));
    }
    Ok(machine.debian_toolchain())
}

#[cfg(test)]
mod tests;
