//! A broker as a separate process with its own data directory.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Deref;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitStatus, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use rustix::process::{Pid, Signal};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};
use tokio::process::{Child, ChildStdin};
use tokio::sync::watch;

use crate::{Connector, DataDir, KillAt, Program, caches, kill_at, lifeline, within};

const STDERR_LINES_MAX: usize = 2000;
pub(crate) const AMQP_FLAGS: [&str; 2] = ["--amqp", "127.0.0.1:0"];
pub(crate) const PUBSUB_AND_REDIS_FLAGS: [&str; 4] =
    ["--pubsub", "127.0.0.1:0", "--redis", "127.0.0.1:0"];

/// The environment variable with the time at which a broker's clock starts, in Unix milliseconds.
pub const START_TIME_VARIABLE: &str = "HARNESS_START_TIME";

/// How to start a broker.
#[derive(Debug, Clone, Default)]
pub struct Setup {
    /// Its data directory.
    pub data: DataDir,
    /// A program to run it with, such as `strace -f`.
    pub wrapper: Vec<String>,
    /// The content of its settings file.
    pub config: Option<String>,
    /// Additional flags of `serve`.
    pub flags: Vec<String>,
    /// Additional environment variables.
    pub variables: Vec<(String, String)>,
    /// The step at which it kills itself.
    pub kill_at: Option<KillAt>,
    /// Whether it keeps compiled code in its data directory, as in production, instead of the
    /// [shared cache](caches::code).
    pub has_own_code_cache: bool,
}

impl Setup {
    /// With this data directory.
    #[must_use]
    pub fn on(data: &DataDir) -> Self {
        Self { data: data.clone(), ..Self::default() }
    }

    /// With the listeners for Pub/Sub and Redis, on free ports.
    #[must_use]
    pub fn with_pubsub_and_redis(mut self) -> Self {
        self.flags.extend(PUBSUB_AND_REDIS_FLAGS.map(str::to_owned));
        self
    }

    /// With the AMQP listener, on a free port.
    #[must_use]
    pub fn with_amqp(mut self) -> Self {
        self.flags.extend(AMQP_FLAGS.map(str::to_owned));
        self
    }

    /// With these additional flags, which are split at whitespace.
    #[must_use]
    pub fn with_flags(mut self, flags: &str) -> Self {
        self.flags.extend(flags.split_whitespace().map(str::to_owned));
        self
    }

    /// With an unused loopback address, so a restarted broker has the same one.
    #[must_use]
    pub fn at_one_address() -> Self {
        static LAST: AtomicU8 = AtomicU8::new(1);
        let [.., high, low] = std::process::id().to_be_bytes();
        let last = LAST.fetch_add(1, Ordering::Relaxed) + 1;
        // Other tests listen on 127.0.0.1, so they can't take these ports during a restart.
        let any_port = (Ipv4Addr::new(127, high, low, last), 0);
        let quic = UdpSocket::bind(any_port).unwrap().local_addr().unwrap();
        let kafka = TcpListener::bind(any_port).unwrap().local_addr().unwrap();
        let flags = ["--listen", &quic.to_string(), "--kafka", &kafka.to_string()];
        Self { flags: flags.map(str::to_owned).to_vec(), ..Self::default() }
    }
}

/// A broker that exited before it was ready.
#[derive(Debug)]
pub struct Exit {
    /// Its exit status.
    pub status: ExitStatus,
    /// Its standard error.
    pub stderr: String,
}

/// A running broker. It exits when this is dropped.
#[derive(Debug)]
pub struct Broker {
    data: DataDir,
    child: Child,
    lifeline: Option<ChildStdin>,
    stderr: Arc<Mutex<VecDeque<String>>>,
    /// Whether its stderr is closed, which happens on exit.
    exit: watch::Receiver<bool>,
    connector: Connector,
}

impl Broker {
    /// Starts a broker on an empty data directory, and waits until it is ready.
    pub async fn start(program: Program) -> Self {
        Self::start_on(program, &DataDir::new()).await
    }

    /// Starts a broker on this data directory, and waits until it is ready.
    pub async fn start_on(program: Program, data: &DataDir) -> Self {
        Self::start_with(program, Setup::on(data)).await
    }

    /// Starts a broker, and waits until it is ready.
    pub async fn start_with(program: Program, setup: Setup) -> Self {
        match Self::try_start(program, setup).await {
            Ok(broker) => broker,
            Err(exit) => panic!("the broker exited with {}: {}", exit.status, exit.stderr),
        }
    }

    /// Starts a broker, and waits until it is ready or has exited.
    ///
    /// # Errors
    /// If the broker exited.
    pub fn try_start(program: Program, setup: Setup) -> BoxFuture<'static, Result<Self, Exit>> {
        Box::pin(async move {
            let mut child = Self::spawn(program, &setup);
            let stdout = child.stdout.take().expect("stdout is a pipe");
            let stderr = Arc::new(Mutex::new(VecDeque::new()));
            let errors = child.stderr.take().expect("stderr is a pipe");
            let (end, exit) = watch::channel(false);
            let capturing = capture(errors, Arc::clone(&stderr));
            let captured = tokio::spawn(async move {
                capturing.await;
                end.send_replace(true);
            });
            let ready = async {
                let mut lines = BufReader::new(stdout).lines();
                while let Some(line) = lines.next_line().await.unwrap() {
                    if line.starts_with("ready") {
                        tokio::spawn(
                            async move { while let Ok(Some(_)) = lines.next_line().await {} },
                        );
                        return true;
                    }
                }
                false
            };
            if !within("the broker becomes ready or exits", ready).await {
                let status = child.wait().await.unwrap();
                captured.await.unwrap();
                return Err(Exit { status, stderr: joined(&stderr) });
            }
            let connector = Connector::new(program, &setup.data.path().join("connection.json"));
            let lifeline = child.stdin.take();
            Ok(Self { data: setup.data, child, lifeline, stderr, exit, connector })
        })
    }

    /// Starts a broker, and kills it after this time, ready or not.
    pub async fn start_and_kill(program: Program, setup: Setup, after: Duration) {
        let mut child = Self::spawn(program, &setup);
        // The broker does not exit by itself, so the timeout is its lifetime.
        let _ = tokio::time::timeout(after, child.wait()).await;
        child.kill().await.unwrap();
    }

    fn spawn(program: Program, setup: &Setup) -> Child {
        let data = setup.data.path();
        let mut command = program.wrapped(&setup.wrapper);
        command.arg("serve").arg("--data").arg(data);
        // The same tests with the log on an object store.
        if std::env::var_os("LOGMILL_TEST_STORE").is_some()
            && !setup.flags.iter().any(|flag| flag == "--store")
        {
            command.arg("--store").arg(format!("file://{}", data.join("bucket").display()));
        }
        if !setup.has_own_code_cache {
            command.env(caches::CODE_VARIABLE, caches::code());
        }
        command.envs(crate::long_polls::requested());
        command.args(&setup.flags).envs(setup.variables.iter().cloned());
        if let Some(config) = &setup.config {
            let path = data.join("broker.toml");
            std::fs::write(&path, config).unwrap();
            command.arg("--config").arg(path);
        }
        if let Some(kill_at) = &setup.kill_at {
            command.env(kill_at::VARIABLE, kill_at.to_variable());
        }
        command.env(lifeline::VARIABLE, "1").current_dir(data);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().unwrap()
    }

    /// Its data directory.
    #[must_use]
    pub fn data(&self) -> &DataDir {
        &self.data
    }

    /// Its standard error so far.
    #[must_use]
    pub fn stderr(&self) -> String {
        joined(&self.stderr)
    }

    /// Its peak memory usage, in bytes.
    #[must_use]
    pub fn peak_memory(&self) -> u64 {
        memory_of(self.id()).1
    }

    /// Kills it with `kill -9`.
    pub async fn kill(mut self) -> DataDir {
        assert!(
            self.child.try_wait().unwrap().is_none(),
            "the broker exited unexpectedly: {}",
            self.stderr()
        );
        self.child.kill().await.unwrap();
        self.data.clone()
    }

    /// Starts counting the steps at which it may kill itself.
    pub fn arm(&self) {
        std::fs::write(self.data.path().join(kill_at::ARMED), "").unwrap();
    }

    /// Waits until the broker has exited.
    pub async fn exited(&self) {
        // Fails if the sender was dropped after the exit.
        let _ = self.exit.clone().wait_for(|exit| *exit).await;
    }

    /// Whether the broker has exited.
    #[must_use]
    pub fn has_exited(&self) -> bool {
        *self.exit.borrow()
    }

    /// Kills it with `kill -9` unless it has already killed itself; returns whether it had.
    pub async fn kill_unless_exited(mut self) -> bool {
        // Fails if the broker has already exited.
        let _ = self.child.start_kill();
        let status = self.child.wait().await.unwrap();
        within("its stderr is read", self.exited()).await;
        let is_killed = status.signal() == Some(Signal::KILL.as_raw());
        assert!(is_killed || status.success(), "{status}: {}", self.stderr());
        self.stderr().contains(kill_at::LAST_WORDS)
    }

    /// Sends it SIGTERM.
    pub fn send_sigterm(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends it SIGHUP, to reload its certificate and tokens.
    pub fn send_sighup(&self) {
        self.signal(Signal::HUP);
    }

    /// Suspends the process with SIGSTOP, as in a virtual machine migration.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
    }

    /// Lets a frozen process continue.
    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        let id = i32::try_from(self.id()).ok().and_then(Pid::from_raw);
        rustix::process::kill_process(id.expect("an id is above 0"), signal).unwrap();
    }

    /// Its process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id().expect("it runs")
    }

    /// Waits until the broker exits by itself.
    pub async fn exit(mut self) -> (Exit, DataDir) {
        let status = within("the broker exits", self.child.wait()).await.unwrap();
        within("its stderr is read", self.exited()).await;
        (Exit { status, stderr: self.stderr() }, self.data.clone())
    }

    /// Sends it SIGTERM, and returns its exit status and how long it took to stop.
    pub async fn terminate(self) -> (ExitStatus, Duration, DataDir) {
        let started = Instant::now();
        self.send_sigterm();
        let (exit, data) = self.exit().await;
        (exit.status, started.elapsed(), data)
    }
}

impl Deref for Broker {
    type Target = Connector;

    fn deref(&self) -> &Connector {
        &self.connector
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        self.lifeline = None;
        if std::thread::panicking() {
            eprintln!("the broker's stderr:\n{}", self.stderr());
        }
    }
}

/// Current and peak memory of a process, in bytes.
#[must_use]
pub fn memory_of(process: u32) -> (u64, u64) {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let kilobytes = |name: &str| -> u64 {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        line.trim().trim_end_matches(" kB").parse().unwrap()
    };
    (kilobytes("VmRSS:") * 1024, kilobytes("VmHWM:") * 1024)
}

/// The CPU time that a process has used.
#[must_use]
pub fn cpu_time(process: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap();
    // The fields `utime` and `stime` of proc_pid_stat(5), in ticks of 10 ms.
    let fields = stat.rsplit_once(')').unwrap().1.split_whitespace().skip(11).take(2);
    Duration::from_millis(10 * fields.map(|ticks| ticks.parse::<u64>().unwrap()).sum::<u64>())
}

async fn capture(stderr: impl AsyncRead + Unpin, into: Arc<Mutex<VecDeque<String>>>) {
    let mut lines = BufReader::new(stderr).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        let mut into = into.lock().unwrap_or_else(PoisonError::into_inner);
        if into.len() == STDERR_LINES_MAX {
            into.pop_front();
        }
        into.push_back(line);
    }
}

fn joined(lines: &Mutex<VecDeque<String>>) -> String {
    let lines = lines.lock().unwrap_or_else(PoisonError::into_inner);
    lines.iter().map(String::as_str).collect::<Vec<_>>().join("\n")
}
