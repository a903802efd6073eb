//! The proxies that carry a tunnel, each in front of one broker.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU8, Ordering};

use logmill_tests::{
    Broker, CommandResult, DataDir, LoadBalancer, Setup, repository, require, until,
};
use rcgen::SanType;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::PROGRAM;
use crate::e2e::network::Operator;

/// The page with the configuration of nginx.
const PAGE: &str = "broker/docs/operations/tunnel.md";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// nginx, which terminates TLS with a certificate of its own.
    Nginx,
    /// HAProxy in HTTP mode.
    Haproxy,
    /// A port that `ssh -L` forwards.
    Ssh,
}

impl Kind {
    pub(crate) const ALL: [Self; 3] = [Self::Nginx, Self::Haproxy, Self::Ssh];
}

/// A broker behind a proxy.
pub(crate) struct Proxied {
    pub(crate) broker: Broker,
    /// Starts the broker again, at the same HTTP address.
    pub(crate) setup: Setup,
    pub(crate) proxy: Proxy,
}

/// A proxy that stops when dropped.
pub(crate) struct Proxy {
    url: String,
    token: String,
    /// The authority of the proxy's certificate, if it has one.
    authority: Option<Operator>,
    _process: Process,
}

#[expect(dead_code, reason = "dropping the fields stops the process")]
enum Process {
    Child(Child, DataDir),
    Balancer(LoadBalancer),
}

/// Returns a loopback address that no other test uses, so that its ports stay free during a restart.
pub(crate) fn own_host() -> Ipv4Addr {
    static LAST: AtomicU8 = AtomicU8::new(160);
    let [.., high, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, high, low, LAST.fetch_add(1, Ordering::Relaxed))
}

/// Returns free TCP addresses of a host.
pub(crate) fn free_addresses<const N: usize>(host: Ipv4Addr) -> [SocketAddr; N] {
    let listeners = [(); N].map(|()| TcpListener::bind((host, 0)).unwrap());
    listeners.map(|listener| listener.local_addr().unwrap())
}

impl Proxied {
    pub(crate) async fn start(kind: Kind) -> Self {
        let host = own_host();
        let [http, front] = free_addresses(host);
        // A forwarded port needs no setting, since its connections come from the broker's machine.
        let flags = if kind == Kind::Ssh { "" } else { "--http-behind-proxy --http-tunnel" };
        let setup = Setup::default().with_flags(&format!("--http {http} {flags}"));
        let broker = Broker::start_with(PROGRAM, setup.clone()).await;

        let (url, authority, process) = match kind {
            Kind::Nginx => {
                let authority = Operator::new();
                authority
                    .issue(|names| names.subject_alt_names = vec![SanType::IpAddress(host.into())]);
                let process = nginx(front, http, &authority).await;
                (format!("https://{front}"), Some(authority), process)
            }
            Kind::Haproxy => {
                let balancer = LoadBalancer::for_brokers(host, [&broker]).await;
                (format!("http://{}", balancer.http), None, Process::Balancer(balancer))
            }
            Kind::Ssh => (format!("http://{front}"), None, ssh(front, http).await),
        };
        let proxy = Proxy { url, token: broker.token().to_owned(), authority, _process: process };
        Self { broker, setup, proxy }
    }
}

impl Proxy {
    /// The environment variables with which a client connects through this proxy.
    pub(crate) fn variables(&self) -> Vec<(&'static str, String)> {
        let mut variables =
            vec![("LOGMILL_CONNECT", self.url.clone()), ("LOGMILL_TOKEN", self.token.clone())];
        variables.extend(self.authority.iter().map(|own| ("LOGMILL_CA", own.path("ca.pem"))));
        variables
    }
}

/// Starts nginx with the documented configuration.
async fn nginx(front: SocketAddr, broker: SocketAddr, authority: &Operator) -> Process {
    let page = fs::read_to_string(repository().join(PAGE)).unwrap();
    let (_, rest) = page.split_once("```nginx\n").expect("the page has a configuration");
    let server = rest.split_once("```").expect("the block ends").0;
    let server = server
        .replace("listen 443", &format!("listen {front}"))
        .replace("127.0.0.1:7461", &broker.to_string())
        .replace("/etc/nginx/logmill.pem", &authority.path("broker.pem"))
        .replace("/etc/nginx/logmill.key", &authority.path("broker.key"));
    let configuration = format!(
        "daemon off; master_process off; pid nginx.pid; error_log stderr crit;
        events {{}}
        http {{
            access_log off;
            client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
            {server}
        }}"
    );

    let data = DataDir::new();
    fs::write(data.path().join("nginx.conf"), configuration).unwrap();
    let mut command = Command::new(require("nginx"));
    command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(data.path());
    listening(command, front, data).await
}

/// Forwards a port with `ssh`, which runs its own `sshd` on a pipe.
async fn ssh(front: SocketAddr, broker: SocketAddr) -> Process {
    let data = DataDir::new();
    let key = data.path().join("key").display().to_string();
    let mut keygen = Command::new(require("ssh-keygen"));
    CommandResult::run(keygen.args(["-q", "-t", "ed25519", "-N", "", "-f", &key]), b"").await.ok();
    // Only root needs this directory, and only root can create it.
    let _ = fs::create_dir("/run/sshd");

    let sshd = require("sshd");
    let server = format!(
        "ProxyCommand={} -i -f /dev/null -h {key} -o AuthorizedKeysFile={key}.pub -o StrictModes=no",
        sshd.display()
    );
    let mut command = Command::new(require("ssh"));
    command.args(["-F", "/dev/null", "-N", "-q", "-i", &key, "-L", &format!("{front}:{broker}")]);
    for option in
        [&server, "BatchMode=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null"]
    {
        command.args(["-o", option]);
    }
    command.arg("broker");
    listening(command, front, data).await
}

/// Starts a command, and waits until it listens at `address`.
async fn listening(mut command: Command, address: SocketAddr, data: DataDir) -> Process {
    let mut child = command.kill_on_drop(true).spawn().unwrap();
    until("the proxy listens", async || {
        assert_eq!(child.try_wait().unwrap(), None, "the proxy has exited");
        TcpStream::connect(address).await.ok()
    })
    .await;
    Process::Child(child, data)
}

/// The sockets that a command opens, according to `strace`.
pub(crate) struct Sockets(DataDir);

impl Sockets {
    pub(crate) fn new() -> Self {
        Self(DataDir::new())
    }

    fn log(&self) -> PathBuf {
        self.0.path().join("sockets")
    }

    /// Returns a command that runs `command` and records its sockets.
    pub(crate) fn trace(&self, command: &Command) -> Command {
        let command = command.as_std();
        let mut traced = Command::new(require("strace"));
        traced.args(["-f", "--seccomp-bpf", "-e", "trace=socket", "-o"]).arg(self.log());
        traced.arg(command.get_program()).args(command.get_args()).kill_on_drop(true);
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => traced.env(name, value),
                None => traced.env_remove(name),
            };
        }
        if let Some(dir) = command.get_current_dir() {
            traced.current_dir(dir);
        }
        traced
    }

    pub(crate) fn assert_only_tcp(&self) {
        let log = fs::read_to_string(self.log()).unwrap();
        assert!(log.contains("SOCK_STREAM") && !log.contains("SOCK_DGRAM"), "{log}");
    }
}
