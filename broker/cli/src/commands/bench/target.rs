//! Chooses the broker to measure: a running one, or one started for the run.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use logmill_client::{Client, ConnectOptions, ConnectionFile, Error};
use logmill_model::TopicName;
use logmill_server::{Config, Server, Settings};
use tempfile::TempDir;

use super::machine::is_memory;
use crate::broker::{self, Mode};
use crate::{Hooks, Result, Session, usage};

/// The client name with which the benchmark connects.
const CLIENT: &str = "logmill bench";

/// The broker that a benchmark measures, and how to connect to it.
pub(super) struct Target {
    pub(super) options: ConnectOptions,
    /// The broker if the benchmark has started it in this process, with its data directory if that
    /// is temporary.
    own: Option<(Server, Option<TempDir>)>,
    /// The broker's data directory, if it is on this machine.
    pub(super) data: Option<PathBuf>,
}

impl Target {
    /// Uses the broker given by `--connect`, a discovered one, or a new one, in that order. With
    /// `data`, always starts a new broker on that directory.
    pub(super) async fn find(session: &Session, data: Option<PathBuf>) -> Result<Self> {
        if data.is_some() {
            if let Some(named) = &session.connect {
                return Err(usage(format!(
                    "--data starts a broker, but --connect names one: {named}; use only one of them"
                )));
            }
            return Self::start(&session.hooks, data).await;
        }
        match session.discover() {
            Ok(options) => {
                let data = local_data_dir(&options);
                Ok(Self { options: options.client_name(CLIENT), own: None, data })
            }
            Err(Error::NoBroker | Error::BrokerStopped { .. }) => {
                Self::start(&session.hooks, None).await
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Starts a new broker on `data` or a temporary directory.
    pub(super) async fn start(hooks: &Hooks, data: Option<PathBuf>) -> Result<Self> {
        let (data, temporary) = match data {
            Some(data) => (data, None),
            None => temporary_dir().map(|dir| (dir.path().to_owned(), Some(dir)))?,
        };
        let settings = Settings::check(Config::with_free_ports(data.clone()))?;
        let server = broker::start(settings, Mode::Production, hooks).await?;
        let options = broker::connect_options(&server)?.client_name(CLIENT);
        Ok(Self { options, data: Some(data), own: Some((server, temporary)) })
    }

    /// Returns the broker's engine, or `None` if the broker runs in another process.
    pub(super) fn engine(&self) -> Option<&logmill_engine::Engine> {
        Some(self.own.as_ref()?.0.engine())
    }

    /// Returns a human-readable description of the broker.
    pub(super) fn describe(&self) -> String {
        let address = self.options.address();
        match (&self.own, &self.data) {
            (Some((_, Some(_))), _) => "started in this process, on temporary data".to_owned(),
            (Some(_), Some(path)) => format!("started in this process, on {}", path.display()),
            (None, Some(path)) => format!("{address}, on {}", path.display()),
            (_, None) => format!("{address}; its data directory is not on this machine"),
        }
    }

    /// Returns the broker's name for the JSON report.
    pub(super) fn name(&self) -> String {
        if self.own.is_some() { "in-process".to_owned() } else { self.options.address().to_owned() }
    }

    /// Returns the number of bytes that the broker has made durable so far, and its number of
    /// syncs. Returns `None` for a broker in another process.
    pub(super) fn synced(&self) -> Option<(u64, u64)> {
        let stats = self.engine()?.log_stats();
        Some((stats.bytes, stats.syncs))
    }

    /// Creates a topic with a unique name for one benchmark.
    pub(super) async fn create_topic(&self, partitions: u32) -> Result<TopicName> {
        let client = Client::connect(self.options.clone()).await?;
        let started = logmill_engine::clock::now().0;
        let topic: TopicName = format!("bench-{started}-{}", std::process::id()).parse()?;
        client.admin().create_topic(topic.clone(), partitions).await?;
        client.close().await;
        Ok(topic)
    }

    /// Deletes a topic that [`create_topic`](Self::create_topic) has created.
    pub(super) async fn delete_topic(&self, topic: TopicName) -> Result<()> {
        let client = Client::connect(self.options.clone()).await?;
        client.admin().delete_topic(topic).await?;
        client.close().await;
        Ok(())
    }

    /// Shuts down the broker if it was started for this run.
    pub(super) async fn end(self) -> Result<()> {
        let Some((server, _temporary)) = self.own else { return Ok(()) };
        Ok(server.shutdown().await?)
    }
}

/// Creates a temporary data directory. It is in the current directory if the system's temporary one
/// is memory-backed, because the benchmark needs a disk.
fn temporary_dir() -> Result<TempDir> {
    let dir = std::env::temp_dir();
    let dir = match logmill_platform::current().file_system_type(&dir) {
        Some(kind) if is_memory(&kind) => {
            std::env::current_dir().context("cannot find the current directory")?
        }
        _ => dir,
    };
    broker::temporary_dir(&dir, ".logmill-bench-")
}

/// Returns the broker's data directory if it is on this machine. That is assumed if the path which
/// the broker reports has a connection file with the broker's address.
fn local_data_dir(options: &ConnectOptions) -> Option<PathBuf> {
    let data: &Path = options.data()?;
    let local = ConnectionFile::load(&data.join("connection.json")).ok()?;
    (local.address == options.address()).then(|| data.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_brokers_own_directory_counts_as_its_data() {
        let data = tempfile::tempdir().unwrap();
        let write = |path: &Path, address: &str| {
            let json = serde_json::json!({
                "address": address, "token": "t", "data": data.path(),
                "fingerprint": "00".repeat(32),
            });
            std::fs::write(path, json.to_string()).unwrap();
        };
        let elsewhere = tempfile::tempdir().unwrap();
        let file = elsewhere.path().join("connection.json");
        write(&file, "broker.example:1");
        let options = || ConnectOptions::from(ConnectionFile::load(&file).unwrap());
        assert_eq!(local_data_dir(&options()), None);
        let local = data.path().join("connection.json");
        write(&local, "other.example:1");
        assert_eq!(local_data_dir(&options()), None);
        write(&local, "broker.example:1");
        assert_eq!(local_data_dir(&options()), Some(data.path().to_owned()));
    }
}
