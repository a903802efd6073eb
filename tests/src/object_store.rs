//! Stores for the logs of clusters: a directory, or a real server that speaks S3.

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::{Child, Command};

use crate::{DataDir, require, until};

const LOG_FILE: &str = "server.log";
const BUCKET: &str = "logs";
/// Grants all actions, both anonymously and with the brokers' credentials.
const IDENTITIES: &str = r#"{"identities": [
  {"name": "anonymous", "actions": ["Admin", "Read", "Write", "List"]},
  {"name": "broker", "credentials": [{"accessKey": "any", "secretKey": "any"}], "actions": ["Admin", "Read", "Write", "List"]}
]}"#;
const READY_MAX: Duration = Duration::from_secs(60);

/// An object store that stops when dropped.
#[derive(Debug)]
pub struct ObjectStore {
    data: DataDir,
    server: Option<Server>,
}

#[derive(Debug)]
struct Server {
    program: PathBuf,
    ports: Vec<u16>,
    child: Child,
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
        // Free ports below the ephemeral range, so that no connection takes one during a restart.
        let first = 20_000 + u16::try_from(std::process::id() % 1000).unwrap() * 10;
        let is_free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();
        let ports: Vec<u16> = (first..32_768).filter(is_free).take(8).collect();
        let child = Server::spawn(&program, &data, &ports);
        let store = Self { data, server: Some(Server { program, ports, child }) };
        store.create_bucket().await;
        store
    }

    fn endpoint(&self) -> Option<String> {
        self.server.as_ref().map(|server| format!("http://127.0.0.1:{}", server.ports[6]))
    }

    async fn create_bucket(&self) {
        let Some(endpoint) = self.endpoint() else { return };
        let url = format!("{endpoint}/{BUCKET}/ready");
        let curl = async |args: &[&str]| {
            let mut command = Command::new(require("curl"));
            let output = command.args(["-sf", "-m", "5", "-X"]).args(args).output().await;
            output.is_ok_and(|output| output.status.success()).then_some(())
        };
        let ready = until("the object store is ready", async || {
            curl(&["PUT", &format!("{endpoint}/{BUCKET}")]).await;
            curl(&["PUT", &url, "-d", "x"]).await?;
            curl(&["DELETE", &url]).await
        });
        tokio::time::timeout(READY_MAX, ready).await.unwrap();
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

    /// Kills the server and starts it again.
    pub async fn restart(&mut self) {
        let Some(server) = &mut self.server else { return };
        server.child.kill().await.unwrap();
        server.child = Server::spawn(&server.program, &self.data, &server.ports);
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
