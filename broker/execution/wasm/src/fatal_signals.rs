//! Records in a file that a fatal signal killed the process, so that the next start can distinguish
//! a crash from a `kill -9`.
//!
//! The handler writes a byte to an open file, and passes the signal to the previous handler: that
//! of std, which reports a stack overflow, or the default action. Exit status and core dump stay
//! the same. It is installed before wasmtime's handler, which forwards signals that are not traps of
//! a guest.
#![expect(unsafe_code, reason = "std has no safe way to handle these signals")]

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::sync::{Once, OnceLock};
use std::{mem, ptr};

use libc::{SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGSEGV, SIGSYS};
use libc::{c_int, c_void, sigaction, siginfo_t};

/// The signals that indicate a crash.
const SIGNALS: [c_int; 6] = [SIGSEGV, SIGBUS, SIGILL, SIGFPE, SIGABRT, SIGSYS];

/// The file in which the handler records a crash.
static FILE: OnceLock<File> = OnceLock::new();
/// The actions that were installed for [`SIGNALS`] before ours, in the same order.
static BEFORE: OnceLock<[sigaction; SIGNALS.len()]> = OnceLock::new();

/// Arranges for the byte 1 to be written to `file`, at its current position, if a fatal signal
/// kills the process. Only the first call in a process takes effect, and a
/// [`Runtime`](crate::Runtime) must already exist.
pub fn record_fatal_signals(file: File) {
    // Fails if a test runs several brokers in one process.
    let _ = FILE.set(file);
}

/// Installs the handler for fatal signals, once per process. Must be called before Wasmtime
/// installs its own.
pub(crate) fn install_handler() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        BEFORE.get_or_init(|| SIGNALS.map(|signal| replace(signal, None)));
        let mut ours = default();
        ours.sa_sigaction = on_signal as extern "C" fn(_, _, _) as usize;
        // On std's signal stack, since the thread's own may have overflowed.
        ours.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        for signal in SIGNALS {
            replace(signal, Some(&ours));
        }
    });
}

/// The signal handler: records the crash, unless another process sent the signal, and then lets the
/// previous handler or the default action take effect.
extern "C" fn on_signal(signal: c_int, info: *mut siginfo_t, _context: *mut c_void) {
    // SAFETY: `info` comes from the kernel, possibly through wasmtime; if a process sent the
    // signal, the info names it. `getpid`, `write` and `raise` are async-signal-safe, and the file
    // is never closed.
    unsafe {
        let is_sent = logmill_platform::is_sent_signal((*info).si_code);
        let is_external = is_sent && (*info).si_pid() != libc::getpid();
        if !is_external && let Some(file) = FILE.get() {
            libc::write(file.as_raw_fd(), ptr::from_ref(&1_u8).cast(), 1);
        }
        let at = SIGNALS.iter().position(|known| *known == signal);
        match BEFORE.get().zip(at) {
            // The faulting instruction runs again, and its signal goes to the previous handler.
            Some((before, at)) if !is_sent && signal != SIGSYS => {
                replace(signal, Some(&before[at]));
                // That handler may abort. With AVX-512, its stack has no room for a second signal.
                replace(SIGABRT, Some(&default()));
            }
            _ => {
                replace(signal, Some(&default()));
                libc::raise(signal);
            }
        }
    }
}

/// Returns the action that restores a signal's default behavior.
fn default() -> sigaction {
    // SAFETY: a plain C struct; all zeros mean `SIG_DFL`, no flags and an empty mask.
    unsafe { mem::zeroed() }
}

/// Installs an `action` for a signal, and returns the previous one. With `None`, only returns the
/// current one.
fn replace(signal: c_int, action: Option<&sigaction>) -> sigaction {
    let mut before = default();
    // SAFETY: both pointers are valid or null; `sigaction` is async-signal-safe, and it fails only for
    // signals that do not exist or can't be handled.
    unsafe { sigaction(signal, action.map_or(ptr::null(), ptr::from_ref), &raw mut before) };
    before
}
