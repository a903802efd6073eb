//! Connects to a broker, also from another process.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use futures_util::future::BoxFuture;
use logmill_client::{Admin, Client, ConnectOptions, ConnectionFile};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{CommandResult, DataDir, Program};

/// Knows how to reach a broker.
#[derive(Debug, Clone)]
pub struct Connector {
    program: Program,
    connection: ConnectionFile,
}

impl Connector {
    /// For the broker with this connection file.
    #[must_use]
    pub fn new(program: Program, connection_file: &Path) -> Self {
        Self { program, connection: ConnectionFile::load(connection_file).unwrap() }
    }

    /// How to connect to it.
    #[must_use]
    pub fn connection(&self) -> &ConnectionFile {
        &self.connection
    }

    /// The token that it generated.
    #[must_use]
    pub fn token(&self) -> &str {
        self.connection.token.as_deref().expect("a broker without a token file makes a token")
    }

    /// Creates a token with these flags, and returns a connector that uses it. Unless the flags have
    /// `--topic`, those of `--allow` apply to all topics.
    pub async fn with_token(&self, name: &str, flags: &str) -> Self {
        let is_everywhere = flags.contains("--allow") && !flags.contains("--topic");
        let topic = if is_everywhere { "--topic *" } else { "" };
        let created: Value = self.json(&format!("token create {name} {flags} {topic}")).await;
        let original = Path::new(&self.connection.path);
        let mut file: Value = serde_json::from_slice(&std::fs::read(original).unwrap()).unwrap();
        file["token"] = created["token"].clone();
        let path = original.with_file_name(format!("{name}.json"));
        // The copy has the private mode of the original.
        std::fs::copy(original, &path).unwrap();
        std::fs::write(&path, file.to_string()).unwrap();
        Self::new(self.program, &path)
    }

    /// Connects to it.
    pub async fn client(&self) -> Client {
        Client::connect(ConnectOptions::from(self.connection.clone())).await.unwrap()
    }

    /// Connects to it with a client whose requests fail immediately once the broker is gone.
    ///
    /// # Errors
    /// If it can't connect.
    pub async fn try_client(&self) -> Result<Client, logmill_client::Error> {
        let options = ConnectOptions::from(self.connection.clone()).retry_for(Duration::ZERO);
        Client::connect(options).await
    }

    /// Connects to it for administration.
    pub async fn admin(&self) -> Admin {
        self.client().await.admin()
    }

    /// Runs a `logmill` command against it.
    pub async fn logmill(&self, args: &[impl AsRef<OsStr>]) -> CommandResult {
        self.logmill_with_stdin(args, b"").await
    }

    /// Runs a `logmill` command against it with this input.
    pub async fn logmill_with_stdin(
        &self,
        args: &[impl AsRef<OsStr>],
        stdin: &[u8],
    ) -> CommandResult {
        let mut command = self.program.command();
        command.env("LOGMILL_CONNECT", &self.connection.path).args(args);
        CommandResult::run(&mut command, stdin).await
    }

    /// Runs a `logmill` command line against it, whose words have no spaces.
    pub fn run<'a>(&'a self, line: &'a str) -> BoxFuture<'a, CommandResult> {
        Box::pin(async move { self.logmill(&line.split_whitespace().collect::<Vec<_>>()).await })
    }

    /// Makes a backup, and returns its files, like [`DataDir::restored_from`].
    pub async fn back_up(&self) -> DataDir {
        let repository = DataDir::new();
        self.logmill(&["backup", repository.path().to_str().unwrap()]).await.ok();
        DataDir::restored_from(repository.path())
    }

    /// Runs a command line with `-o json`, and parses its only line of output.
    pub async fn json<T: DeserializeOwned>(&self, line: &str) -> T {
        self.run(&format!("{line} -o json")).await.ok().json_line()
    }
}
