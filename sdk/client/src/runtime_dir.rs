//! The *runtime directory*, in which a user's running brokers leave copies of their connection
//! files, so that commands can find them.
//!
//! Only the user may write to it, because another user could redirect the user's commands to
//! another broker.

use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const VARIABLE: &str = "XDG_RUNTIME_DIR";
/// The permission bits that let the group or other users write.
const WRITABLE_BY_OTHERS: u32 = 0o022;
/// The most connection files that are read from the runtime directory.
const FILES_MAX: usize = 64;
/// How long to wait for this machine to report that a port is not in use.
const REJECTION_WAIT: Duration = Duration::from_millis(5);

/// Returns the path of the directory in which this user's brokers leave their connection files,
/// which may not exist. It is in `XDG_RUNTIME_DIR`, or if that is not set, in `/run/user/UID` or in
/// `/tmp`.
#[must_use]
pub fn runtime_dir() -> PathBuf {
    if let Some(dir) = std::env::var_os(VARIABLE).filter(|dir| !dir.is_empty()) {
        return Path::new(&dir).join("logmill");
    }
    let user = rustix::process::geteuid().as_raw();
    let login_dir = PathBuf::from(format!("/run/user/{user}"));
    if is_private_dir(&login_dir) {
        login_dir.join("logmill")
    } else {
        format!("/tmp/logmill-{user}").into()
    }
}

/// Returns whether a path is a directory that this user owns and no other user can write to. In
/// `/tmp`, any user could have created a directory of the expected name.
#[must_use]
pub fn is_private_dir(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| {
        found.is_dir()
            && found.uid() == rustix::process::geteuid().as_raw()
            && found.mode() & WRITABLE_BY_OTHERS == 0
    })
}

/// Lists the connection files in the runtime directory, sorted by name. Returns none if the
/// directory is not private.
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

/// Returns whether a broker may be listening on this address. Only a closed loopback port can be
/// ruled out immediately.
pub(crate) fn may_listen(address: &str) -> bool {
    match address.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_loopback() => !is_rejected(address).unwrap_or(false),
        _ => true,
    }
}

/// Sends a datagram to a local address, and returns whether the operating system reports that its
/// port is closed.
fn is_rejected(address: SocketAddr) -> std::io::Result<bool> {
    let socket = UdpSocket::bind((address.ip(), 0))?;
    socket.connect(address)?;
    socket.set_read_timeout(Some(REJECTION_WAIT))?;
    // QUIC packets are longer, so a broker ignores this one.
    socket.send(&[0])?;
    let response = socket.recv(&mut [0]);
    Ok(response.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused))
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
