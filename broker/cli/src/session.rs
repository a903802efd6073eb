//! The context of a command: stdout, and the connection to the broker.

use std::path::PathBuf;
use std::time::Duration;

use logmill_client::{Admin, Client, ConnectOptions, ConnectTarget};

use crate::{Hooks, Output, Result};

/// How long a finished command waits for its connection to close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(10);

/// The context of one run of a command: its output, and its connection to the broker.
pub(crate) struct Session {
    pub(crate) output: Output,
    pub(crate) hooks: Hooks,
    /// The value of `--connect`, which names the broker. With `None`, the broker is discovered.
    pub(crate) connect: Option<String>,
    /// The value of `--ca`: a PEM file of certificate authorities to trust.
    pub(crate) ca: Option<PathBuf>,
    /// The open connection, if any.
    pub(crate) client: Option<Client>,
}

impl Session {
    /// Returns the client for the `--connect` or discovered broker, connecting on first use.
    pub(crate) async fn client(&mut self) -> Result<Client> {
        match &self.client {
            Some(client) => Ok(client.clone()),
            None => self.open(self.discover()?).await,
        }
    }

    /// Connects a client that reconnects indefinitely, for long-running commands.
    pub(crate) async fn follower(&mut self) -> Result<Client> {
        self.open(self.discover()?.retry_for(Duration::MAX)).await
    }

    async fn open(&mut self, options: ConnectOptions) -> Result<Client> {
        let client = Client::connect(options.client_name("logmill")).await?;
        Ok(self.client.insert(client).clone())
    }

    /// Returns the connection options for the `--connect` or discovered broker.
    pub(crate) fn discover(&self) -> Result<ConnectOptions, logmill_client::Error> {
        ConnectOptions::discover_with(&ConnectTarget {
            connect: self.connect.clone(),
            ca: self.ca.clone(),
            ..ConnectTarget::default()
        })
    }

    /// Returns the client for administrative requests, connecting on first use.
    pub(crate) async fn admin(&mut self) -> Result<Admin> {
        Ok(self.client().await?.admin())
    }

    /// Disconnects, so that the broker releases this client's resources.
    pub(crate) async fn close(self) {
        if let Some(client) = self.client {
            // The close frame is sent immediately; waiting longer would only retransmit it.
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, client.close()).await;
        }
    }
}
