//! Stops a broker when the test that started it exits, for any reason.
//!
//! The test holds one end of a pipe, the broker's stdin, and the broker exits when it is closed.

use std::io::Read as _;

/// The environment variable that enables this.
pub const VARIABLE: &str = "HARNESS_LIFELINE";

/// Exits the broker as soon as its stdin is closed, if the variable is set. This does not apply to
/// the broker's subprocesses, which have their own stdin. Returns whether it applies.
pub fn hold() -> bool {
    let serves = std::env::args_os().nth(1).is_some_and(|verb| verb == "serve");
    if !serves || std::env::var_os(VARIABLE).is_none() {
        return false;
    }
    std::thread::spawn(|| {
        let mut byte = [0];
        let mut stdin = std::io::stdin();
        while matches!(stdin.read(&mut byte), Ok(1)) {}
        std::process::exit(1);
    });
    true
}
