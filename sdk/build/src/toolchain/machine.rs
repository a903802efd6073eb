//! Inspects the Rust toolchains of this machine, and runs the installers for the WebAssembly
//! target.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{Installer, TARGET, Toolchain};
use crate::{Error, Options, process};

/// The major and minor version of the oldest Rust compiler that builds the module SDK,
/// `logmill-module`.
const RUSTC_MIN: (u32, u32) = (1, 95);

/// The host operations that toolchain discovery needs. Tests substitute a fake.
pub(super) trait Machine {
    /// Returns whether the active Rust toolchain can build for [`TARGET`], or [`Error::NoCargo`] if
    /// there is no toolchain.
    fn active_toolchain_has_target(&self) -> Result<bool, Error>;
    /// Returns Debian's compiler, if it is installed with its sources, is new enough, and a linker
    /// is available.
    fn debian_toolchain(&self) -> Option<Toolchain>;
    /// Returns whether this installer exists on the machine and can be run by the current user.
    fn has_installer(&self, installer: Installer) -> bool;
    /// Runs an installer. An error holds the last line that it printed.
    fn install(&mut self, installer: Installer) -> io::Result<()>;
}

/// The real host. Commands run in the crate's directory, so that its toolchain file applies.
pub(super) struct ThisMachine<'a> {
    pub(super) dir: &'a Path,
    pub(super) options: &'a Options<'a>,
}

impl Machine for ThisMachine<'_> {
    fn active_toolchain_has_target(&self) -> Result<bool, Error> {
        match self.capture("rustc", &["--print", "target-libdir", "--target", TARGET]) {
            Ok(libraries) => Ok(has_file(Path::new(&libraries), "libstd-")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Error::NoCargo),
            // The compiler doesn't know the target.
            Err(_) => Ok(false),
        }
    }

    fn debian_toolchain(&self) -> Option<Toolchain> {
        let rustc = PathBuf::from("/usr/bin/rustc");
        let sources = Path::new("/usr/lib/rustlib/src/rust/library/std/Cargo.toml");
        let version = self.capture("/usr/bin/rustc", &["--version"]).ok()?;
        if !sources.exists() || parse_version(&version)? < RUSTC_MIN {
            return None;
        }
        Some(Toolchain::Debian { rustc, linker: self.linker()? })
    }

    fn has_installer(&self, installer: Installer) -> bool {
        match installer {
            Installer::Rustup => self.capture("rustup", &["--version"]).is_ok(),
            Installer::Apt => {
                Path::new("/etc/debian_version").exists()
                    && self.capture("apt-get", &["--version"]).is_ok()
                    && self.capture("id", &["-u"]).is_ok_and(|user| user == "0")
            }
        }
    }

    fn install(&mut self, installer: Installer) -> io::Result<()> {
        match installer {
            Installer::Rustup => self.run("rustup", &["target", "add", TARGET]),
            Installer::Apt => {
                self.run("apt-get", &["update"])?;
                let packages = ["rustc-web", "rust-web-src"];
                self.run("apt-get", &[&["install", "--yes"][..], &packages].concat())
            }
        }
    }
}

impl ThisMachine<'_> {
    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = process::command(program);
        command.args(arguments).current_dir(self.dir).env("DEBIAN_FRONTEND", "noninteractive");
        command
    }

    /// Runs a program and returns its trimmed stdout. It is an error if the program cannot be
    /// started or fails.
    fn capture(&self, program: &str, arguments: &[&str]) -> io::Result<String> {
        let output = self.command(program, arguments).output()?;
        if !output.status.success() {
            return Err(io::Error::other(format!("{program}: {}", output.status)));
        }
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Runs a program and reports its output as progress. If it fails, the error holds the last
    /// line of its stderr.
    fn run(&self, program: &str, arguments: &[&str]) -> io::Result<()> {
        let result = process::run(&mut self.command(program, arguments), self.options, |_| ())?;
        let last = result.output.lines().rfind(|line| !line.trim().is_empty());
        if result.success {
            Ok(())
        } else {
            Err(io::Error::other(last.unwrap_or("it printed nothing").trim()))
        }
    }

    /// Returns the path of a WebAssembly linker: the active toolchain's own `rust-lld`, or else an
    /// `lld` of the system.
    fn linker(&self) -> Option<PathBuf> {
        let sysroot = self.capture("rustc", &["--print", "sysroot"]).ok()?;
        let hosts = Path::new(&sysroot).join("lib/rustlib").read_dir().ok()?;
        let bundled = hosts.flatten().map(|host| host.path().join("bin/rust-lld"));
        let system = ["/usr/bin/rust-lld", "/usr/bin/lld", "/usr/bin/wasm-ld"].map(PathBuf::from);
        bundled.chain(system).find(|linker| linker.exists())
    }
}

/// Returns whether `dir` has an entry whose name starts with `prefix`.
fn has_file(dir: &Path, prefix: &str) -> bool {
    let Ok(files) = dir.read_dir() else { return false };
    files.flatten().any(|file| file.file_name().to_string_lossy().starts_with(prefix))
}

/// Extracts the major and minor version from a text such as `rustc 1.96.0 (…)`.
fn parse_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split(' ').nth(1)?.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compilers_version_is_parsed() {
        assert_eq!(parse_version("rustc 1.96.0 (ac68faa20 2026-05-25)"), Some((1, 96)));
        assert_eq!(parse_version("rustc 1.63.0"), Some((1, 63)));
        assert_eq!(parse_version("rustc"), None);
    }
}
