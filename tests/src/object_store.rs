//! Stores for the logs of clusters: a directory, or a real server that speaks S3.

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::process::Stdio;

use tokio::process::{Child, Command};

use crate::remains::{Stored, read_files};
use crate::{DataDir, require, until};

const LOG_FILE: &str = "server.log";
const BUCKET: &str = "logs";
/// Grants all actions, both anonymously and with the brokers' credentials.
const IDENTITIES: &str = r#"{"identities": [
  {"name": "anonymous", "actions": ["Admin", "Read", "Write", "List"]},
  {"name": "broker", "credentials": [{"accessKey": "any", "secretKey": "any"}], "actions": ["Admin", "Read", "Write", "List"]}
]}"#;

/// An object store that stops when dropped.
#[derive(Debug)]
pub struct ObjectStore {
    data: DataDir,
    server: Option<Server>,
}

#[derive(Debug)]
struct Server {
    program: PathBuf,
    child: Child,
    ports: Ports,
}

/// The TCP ports of a server, which no other store takes until this is dropped.
///
/// A server binds its ports long after they are chosen, and releases them during a restart. If two stores
/// chose the same ones, their tests would share the surviving server, and their brokers would form one cluster.
#[derive(Debug)]
struct Ports {
    numbers: Vec<u16>,
    /// The UDP ports with the same numbers, which exclude other threads and processes.
    _locks: Vec<UdpSocket>,
}

impl Ports {
    fn reserve() -> Self {
        let lock = |port: u16| {
            let lock = UdpSocket::bind(("127.0.0.1", port)).ok()?;
            TcpListener::bind(("127.0.0.1", port)).is_ok().then_some((port, lock))
        };
        // Below the ephemeral range, so that no connection takes one during a restart.
        let first = 20_000 + u16::try_from(std::process::id() % 1000).unwrap() * 10;
        let (numbers, locks) = (first..32_768).filter_map(lock).take(8).unzip();
        Self { numbers, _locks: locks }
    }
}

impl Server {
    fn spawn(program: &PathBuf, data: &DataDir, ports: &[u16]) -> Child {
        let config = data.path().join("s3.json");
        std::fs::write(&config, IDENTITIES).unwrap();
        let flags = ["master", "volume", "filer", "s3"];
        let port = |(nth, name): (usize, &&str)| {
            [
                format!("-{name}.port={}", ports[2 * nth]),
                format!("-{name}.port.grpc={}", ports[2 * nth + 1]),
            ]
        };
        let mut command = Command::new(program);
        command
            .args(["server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-filer", "-s3"])
            .args(["-master.volumeSizeLimitMB=64", "-volume.max=20", "-s3.port.iceberg=0"])
            .arg("-master.peers=none")
            .arg(format!("-dir={}", data.path().display()))
            .arg(format!("-s3.config={}", config.display()))
            .args(flags.iter().enumerate().flat_map(port))
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(data.path().join(LOG_FILE)).unwrap())
            .kill_on_drop(true);
        command.spawn().unwrap()
    }

    fn assert_running(&mut self) {
        assert_eq!(self.child.try_wait().unwrap(), None, "the object store has exited");
    }
}

impl ObjectStore {
    /// A directory.
    #[must_use]
    pub fn directory() -> Self {
        Self { data: DataDir::new(), server: None }
    }

    /// A server that speaks S3, with an empty bucket. Requires SeaweedFS and curl.
    pub async fn s3() -> Self {
        let program = require("weed");
        let data = DataDir::new();
        let ports = Ports::reserve();
        let child = Server::spawn(&program, &data, &ports.numbers);
        let mut store = Self { data, server: Some(Server { program, child, ports }) };
        store.create_bucket().await;
        store
    }

    /// The address of its server; `None` for a directory.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.server
            .as_ref()
            .map(|server| SocketAddr::from(([127, 0, 0, 1], server.ports.numbers[6])))
    }

    fn endpoint(&self) -> Option<String> {
        self.address().map(|address| format!("http://{address}"))
    }

    async fn create_bucket(&mut self) {
        let Some(endpoint) = self.endpoint() else { return };
        let Some(server) = &mut self.server else { return };
        let url = format!("{endpoint}/{BUCKET}/ready");
        let curl = async |args: &[&str]| {
            let mut command = Command::new(require("curl"));
            let output = command.args(["-sf", "-m", "5", "-X"]).args(args).output().await;
            output.is_ok_and(|output| output.status.success()).then_some(())
        };
        until("the object store is ready", async || {
            server.assert_running();
            curl(&["PUT", &format!("{endpoint}/{BUCKET}")]).await;
            curl(&["PUT", &url, "-d", "x"]).await?;
            curl(&["DELETE", &url]).await
        })
        .await;
    }

    /// The URL for `serve --store`.
    #[must_use]
    pub fn url(&self) -> String {
        match &self.server {
            Some(_) => format!("s3://{BUCKET}/cluster"),
            None => format!("file://{}", self.data.path().display()),
        }
    }

    /// The environment variables of brokers that use it.
    #[must_use]
    pub fn variables(&self) -> Vec<(String, String)> {
        let Some(endpoint) = self.endpoint() else { return Vec::new() };
        let variables = [
            ("AWS_ENDPOINT_URL", endpoint.as_str()),
            ("AWS_ACCESS_KEY_ID", "any"),
            ("AWS_SECRET_ACCESS_KEY", "any"),
            ("AWS_REGION", "us-east-1"),
        ];
        variables.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec()
    }

    /// Reads all objects that a listing of the cluster's prefix shows.
    pub async fn objects(&self) -> Stored {
        let Some(endpoint) = self.endpoint() else { return read_files(self.data.path()) };
        let get = async |target: &str| {
            let url = format!("{endpoint}/{BUCKET}{target}");
            let output = Command::new(require("curl")).args(["-sf", &url]).output().await.unwrap();
            output.status.success().then_some(output.stdout)
        };

        let mut objects = Stored::new();
        let mut after = String::new();
        loop {
            let page = get(&format!("?list-type=2&prefix=cluster/&start-after={after}")).await;
            let page = String::from_utf8(page.expect("the bucket can be listed")).unwrap();
            for key in page.split("<Key>").skip(1).filter_map(|rest| rest.split('<').next()) {
                // A broker may have deleted the object since it was listed.
                if let Some(bytes) = get(&format!("/{key}")).await {
                    objects.insert(key.trim_start_matches("cluster/").to_owned(), bytes);
                }
                key.clone_into(&mut after);
            }
            if !page.contains("<IsTruncated>true") {
                return objects;
            }
        }
    }

    /// Kills the server and starts it again.
    pub async fn restart(&mut self) {
        let Some(server) = &mut self.server else { return };
        server.assert_running();
        server.child.kill().await.unwrap();
        server.child = Server::spawn(&server.program, &self.data, &server.ports.numbers);
    }
}

impl Drop for ObjectStore {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Ok(log) = std::fs::read_to_string(self.data.path().join(LOG_FILE))
        {
            eprintln!("the object store's log:\n{log}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_get_different_ports_before_their_servers_listen() {
        let (one, other) = (Ports::reserve(), Ports::reserve());
        assert_eq!((one.numbers.len(), other.numbers.len()), (8, 8));
        assert!(one.numbers.iter().all(|port| !other.numbers.contains(port)), "{one:?} {other:?}");
    }
}
