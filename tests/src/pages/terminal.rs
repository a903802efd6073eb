//! Bash processes whose output is collected, and which never outlive the test.

use std::io::{self, Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// Leads a process group. It terminates the group for each line of input, and kills it at the end
/// of the input, which also comes if the test is killed.
const GUARD: &str = "trap '' TERM; while read -r; do kill -TERM 0; done; kill -KILL 0";
/// The output of a terminal is closed at this size.
const OUTPUT_BYTES_MAX: u64 = 16 << 20;
const KILL_DEADLINE: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Screen {
    /// Stdout and stderr, interleaved.
    bytes: Vec<u8>,
    /// All processes have exited.
    is_closed: bool,
}

/// A process and its descendants. Dropping it kills them.
pub(super) struct Terminal {
    guard: Child,
    process: Child,
    screen: Arc<(Mutex<Screen>, Condvar)>,
}

impl Terminal {
    pub(super) fn start(mut command: Command) -> io::Result<Self> {
        let guard = Command::new("bash")
            .args(["-c", GUARD])
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()?;
        let (reader, writer) = io::pipe()?;
        let process = command
            .stdin(Stdio::piped())
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .process_group(guard.id().cast_signed())
            .spawn()?;
        let screen = Arc::<(Mutex<Screen>, Condvar)>::default();
        let shared = Arc::clone(&screen);
        std::thread::spawn(move || {
            let (screen, changed) = &*shared;
            let mut reader = reader.take(OUTPUT_BYTES_MAX);
            let mut buffer = [0; 8192];
            while let Ok(length @ 1..) = reader.read(&mut buffer) {
                screen.lock().unwrap().bytes.extend_from_slice(&buffer[..length]);
                changed.notify_all();
            }
            screen.lock().unwrap().is_closed = true;
            changed.notify_all();
        });
        Ok(Self { guard, process, screen })
    }

    pub(super) fn send(&mut self, input: &str) -> io::Result<()> {
        self.process.stdin.as_mut().expect("stdin is a pipe").write_all(input.as_bytes())
    }

    /// Waits until the output satisfies `is_done`, the processes exit, or the deadline passes.
    /// Returns the output in each case.
    pub(super) fn wait(&self, deadline: Duration, is_done: impl Fn(&str) -> bool) -> String {
        let (screen, changed) = &*self.screen;
        let is_pending = |screen: &mut Screen| {
            !screen.is_closed && !is_done(&String::from_utf8_lossy(&screen.bytes))
        };
        let (screen, _) =
            changed.wait_timeout_while(screen.lock().unwrap(), deadline, is_pending).unwrap();
        String::from_utf8_lossy(&screen.bytes).into_owned()
    }

    /// Discards the output so far.
    pub(super) fn clear(&self) {
        self.screen.0.lock().unwrap().bytes.clear();
    }

    pub(super) fn has_exited(&self) -> bool {
        self.screen.0.lock().unwrap().is_closed
    }

    /// Sends SIGTERM to all processes. Unlike SIGINT, it is never ignored by inheritance.
    pub(super) fn terminate(&mut self) -> io::Result<()> {
        self.guard.stdin.as_mut().expect("stdin is a pipe").write_all(b"\n")
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // Waiting closes the guard's input. It fails only for a process that is gone.
        let _ = self.guard.wait();
        let _ = self.process.wait();
        self.wait(KILL_DEADLINE, |_| false);
    }
}
