//! The directory with the connection files of a user's brokers. Only the user may write to it,
//! because another user could redirect the user's commands to another broker.

use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const VARIABLE: &str = "XDG_RUNTIME_DIR";
/// Permissions that others must not have.
const WRITABLE_BY_OTHERS: u32 = 0o022;
/// Maximum number of files to read.
const FILES_MAX: usize = 64;
/// How long to wait for this machine to report that a port is not in use.
const REJECTION_WAIT: Duration = Duration::from_millis(5);

/// The directory, which may be missing: in `XDG_RUNTIME_DIR`, or if that is not set, in the login's
/// directory or in `/tmp`.
#[must_use]
pub fn runtime_dir() -> PathBuf {
    if let Some(dir) = std::env::var_os(VARIABLE).filter(|dir| !dir.is_empty()) {
        return Path::new(&dir).join("logmill");
    }
    let user = rustix::process::geteuid().as_raw();
    let login_dir = PathBuf::from(format!("/run/user/{user}"));
    match is_private_dir(&login_dir) {
        true => login_dir.join("logmill"),
        false => format!("/tmp/logmill-{user}").into(),
    }
}

/// Whether this directory is owned by this user and writable by no one else. In `/tmp`, any user
/// can create a directory with this name.
#[must_use]
pub fn is_private_dir(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| {
        found.is_dir()
            && found.uid() == rustix::process::geteuid().as_raw()
            && found.mode() & WRITABLE_BY_OTHERS == 0
    })
}

/// The connection files in the directory, by name.
pub(crate) fn connection_files(dir: &Path) -> Vec<PathBuf> {
    if !is_private_dir(dir) {
        return Vec::new();
    }
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_connection =
        |path: &PathBuf| path.extension().is_some_and(|extension| extension == "json");
    let mut files: Vec<PathBuf> = entries.filter(is_connection).take(FILES_MAX).collect();
    files.sort_unstable();
    files
}

/// Whether a broker may be listening on this address. Only a closed loopback port can be detected
/// immediately.
pub(crate) fn may_listen(address: &str) -> bool {
    match address.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_loopback() => !is_rejected(address).unwrap_or(false),
        _ => true,
    }
}

fn is_rejected(address: SocketAddr) -> std::io::Result<bool> {
    let socket = UdpSocket::bind((address.ip(), 0))?;
    socket.connect(address)?;
    socket.set_read_timeout(Some(REJECTION_WAIT))?;
    // QUIC packets are longer, so a broker ignores this one.
    socket.send(&[0])?;
    let answer = socket.recv(&mut [0]);
    Ok(answer.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn a_directory_that_others_can_write_to_is_ignored() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("dir");
        let link = root.path().join("link");
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("a.json"), "{}").unwrap();
        fs::write(dir.join("a.json.new"), "{}").unwrap();
        symlink(&dir, &link).unwrap();
        for (mode, found) in [(0o700, 1), (0o755, 1), (0o770, 0), (0o777, 0)] {
            fs::set_permissions(&dir, Permissions::from_mode(mode)).unwrap();
            assert_eq!(connection_files(&dir).len(), found, "{mode:o}");
        }
        fs::set_permissions(&dir, Permissions::from_mode(0o700)).unwrap();
        for none in [link, root.path().join("missing"), dir.join("a.json")] {
            assert!(connection_files(&none).is_empty(), "{}", none.display());
        }
    }

    #[test]
    fn an_unused_port_is_detected_immediately() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap().to_string();
        assert!(may_listen(&address));
        drop(socket);
        assert!(!may_listen(&address));
        assert!(may_listen("broker.example:7460"));
    }
}
