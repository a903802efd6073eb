//! The order of the search on different machines.

use std::cell::RefCell;
use std::io;
use std::path::PathBuf;

use super::*;
use crate::Progress;

/// A machine on which an installation may succeed or fail.
#[derive(Default)]
struct Fake {
    active: bool,
    debian: bool,
    /// The available installers: whether the target exists afterwards, or why they failed.
    rustup: Option<Result<bool, &'static str>>,
    apt: Option<Result<bool, &'static str>>,
    installed: Vec<Installer>,
}

fn debian() -> Toolchain {
    Toolchain::Debian { rustc: PathBuf::from("rustc"), linker: PathBuf::from("lld") }
}

impl Machine for Fake {
    fn active_toolchain_has_target(&self) -> Result<bool, Error> {
        Ok(self.active)
    }

    fn debian_toolchain(&self) -> Option<Toolchain> {
        self.debian.then(debian)
    }

    fn has_installer(&self, installer: Installer) -> bool {
        match installer {
            Installer::Rustup => self.rustup.is_some(),
            Installer::Apt => self.apt.is_some(),
        }
    }

    fn install(&mut self, installer: Installer) -> io::Result<()> {
        self.installed.push(installer);
        match installer {
            Installer::Rustup => self.active = self.rustup.unwrap().map_err(io::Error::other)?,
            Installer::Apt => self.debian = self.apt.unwrap().map_err(io::Error::other)?,
        }
        Ok(())
    }
}

#[test]
fn installed_toolchains_are_used_first() {
    let all = Fake {
        active: true,
        debian: true,
        rustup: Some(Ok(true)),
        apt: Some(Ok(true)),
        ..Fake::default()
    };
    let mut machine = all;
    assert_eq!(search(&mut machine, &Options::default()).unwrap(), Toolchain::Active);
    machine.active = false;
    assert_eq!(search(&mut machine, &Options::default()).unwrap(), debian());
    assert_eq!(machine.installed, []);
}

#[test]
fn apt_is_used_when_rustup_fails() {
    let mut machine = Fake { rustup: Some(Ok(true)), apt: Some(Ok(true)), ..Fake::default() };
    assert_eq!(search(&mut machine, &Options::default()).unwrap(), Toolchain::Active);
    assert_eq!(machine.installed, [Installer::Rustup]);

    for rustup in [Err("no network"), Ok(false)] {
        let mut machine = Fake { rustup: Some(rustup), apt: Some(Ok(true)), ..Fake::default() };
        let options = Options { may_install: &|_| true, ..Options::default() };
        assert_eq!(search(&mut machine, &options).unwrap(), debian());
        assert_eq!(machine.installed, [Installer::Rustup, Installer::Apt]);
    }
}

#[test]
fn an_installation_is_announced_and_may_be_declined() {
    let notes = RefCell::new(Vec::new());
    let prompts = RefCell::new(Vec::new());
    let progress = |progress: Progress<'_>| {
        if let Progress::Note(text) = progress {
            notes.borrow_mut().push(text.to_owned());
        }
    };
    let may_install = |command: &str| {
        prompts.borrow_mut().push(command.to_owned());
        false
    };
    let options = Options { progress: &progress, may_install: &may_install, ..Options::default() };
    let mut machine =
        Fake { rustup: Some(Err("no network")), apt: Some(Ok(true)), ..Fake::default() };
    let error = search(&mut machine, &options).unwrap_err().to_string();
    assert_eq!(machine.installed, [Installer::Rustup]);
    assert_eq!(*prompts.borrow(), [APT_COMMAND]);
    assert_eq!(notes.borrow().len(), 1);
    assert!(notes.borrow()[0].contains(RUSTUP_COMMAND));
    for part in ["failed: no network", "was not confirmed", RUSTUP_COMMAND, APT_COMMAND] {
        assert!(error.contains(part), "{error}");
    }
}

#[test]
fn nothing_is_installed_if_forbidden() {
    let mut machine = Fake { rustup: Some(Ok(true)), apt: Some(Ok(true)), ..Fake::default() };
    let options = Options { install: false, ..Options::default() };
    let error = search(&mut machine, &options).unwrap_err().to_string();
    assert_eq!(machine.installed, []);
    assert!(error.contains("LOGMILL_NO_INSTALL=1") && error.contains(RUSTUP_COMMAND), "{error}");
}

#[test]
fn system_packages_are_not_installed_by_default() {
    let mut machine = Fake { apt: Some(Ok(true)), ..Fake::default() };
    let options = Options { install: true, ..Options::default() };
    let error = search(&mut machine, &options).unwrap_err().to_string();
    assert_eq!(machine.installed, []);
    assert!(error.contains(APT_COMMAND), "{error}");
}
