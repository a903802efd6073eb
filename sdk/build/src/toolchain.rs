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

pub(crate) const TARGET: &str = "wasm32-unknown-unknown";
pub(crate) const RUSTUP_COMMAND: &str = "rustup target add wasm32-unknown-unknown";
pub(crate) const APT_COMMAND: &str = "apt-get update && apt-get install rustc-web rust-web-src";

/// The compiler to use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Toolchain {
    /// The active toolchain has the target.
    Active,
    /// Debian's compiler. It has the standard library only as source, and finds no linker itself.
    Debian { rustc: PathBuf, linker: PathBuf },
}

impl Toolchain {
    /// Adds its settings to a `cargo build`.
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

/// A way to install the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Installer {
    Rustup,
    Apt,
}

impl Installer {
    /// The command as a user would type it.
    fn command(self) -> &'static str {
        match self {
            Self::Rustup => RUSTUP_COMMAND,
            Self::Apt => APT_COMMAND,
        }
    }
}

/// The toolchain for the crate in `dir`, installed if necessary and allowed.
pub(crate) fn find(dir: &Path, options: &Options<'_>) -> Result<Toolchain, Error> {
    search(&mut ThisMachine { dir, options }, options)
}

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

fn installed(machine: &dyn Machine) -> Result<Option<Toolchain>, Error> {
    if machine.active_toolchain_has_target()? {
        return Ok(Some(Toolchain::Active));
    }
    Ok(machine.debian_toolchain())
}

#[cfg(test)]
mod tests;
