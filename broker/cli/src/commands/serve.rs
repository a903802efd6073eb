//! `logmill serve`: runs a broker.

mod settings;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::Context as _;
use logmill_server::{Reloader, Server, Settings};
use tokio::signal::unix::{SignalKind, signal};

use crate::broker::{self, Mode, Stop};
use crate::connection_file::ConnectionFileGuard;
use crate::{Result, Session, usage};

use settings::Flags;

/// Run a broker
///
/// Prints a `ready …` line when clients can connect, and writes connection.json to the data
/// directory. On SIGTERM or Ctrl-C, it finishes in-flight work, seals the journal and exits within
/// 15 s. With --store, several brokers share a log on object storage and fail over to one another;
/// otherwise, the log is only on the local disk.
///
/// Settings come from flags, then environment variables (LOGMILL_JOURNAL_FILE_BYTES), then the TOML
/// file of --config (journal_file_bytes). LOGMILL_LOG sets the log level, e.g. info or
/// logmill_engine=debug.
///
/// On loopback, the broker generates a certificate and a token. To --listen for remote clients, it
/// requires --tls-cert, --tls-key and --token-file. SIGHUP reloads these files: open connections
/// continue, except those whose token was removed. A renewed certificate is also loaded without a
/// signal. An invalid file or an expired certificate is logged, and replaces nothing.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill serve --data /var/lib/logmill")]
pub(crate) struct Args {
    #[command(flatten)]
    flags: Flags,
    /// TOML file with settings
    #[arg(long, value_name = "F")]
    config: Option<PathBuf>,
}

impl Args {
    /// Loads the broker's settings from the flags, the environment and the configuration file.
    fn settings(&self) -> Result<Settings> {
        let environment = own_variables(std::env::vars_os())?;
        let is_data = |(name, _): &(String, String)| name == "LOGMILL_DATA";
        if self.flags.data.is_none() && self.config.is_none() && !environment.iter().any(is_data) {
            return Err(usage("no data directory; set it with --data D"));
        }
        Ok(Settings::load(self.config.as_deref(), environment, &self.flags)?)
    }

    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        let settings = self.settings()?;
        // Handle signals before writing anything.
        let mut stop = Stop::on_signals()?;
        let mut hangup = signal(SignalKind::hangup()).context("cannot handle signals")?;

        let data = settings.data.clone();
        let listen = settings.listen;
        let starting = Box::pin(broker::start(settings, Mode::Production, &session.hooks));
        let Some(server) = stop.unless_requested(starting).await.transpose()? else {
            return Ok(());
        };

        if let Some(warning) = broker::UNOPTIMIZED_WARNING {
            tracing::warn!("{warning}");
        }
        let connection_file = announce(&server, listen);
        broker::show_ready(&mut session.output, &server, &data)?;
        session.output.flush()?;

        let reloader = server.reloader();
        let stopped = async {
            loop {
                tokio::select! {
                    () = stop.requested() => return,
                    Some(()) = hangup.recv() => reload(&reloader),
                }
            }
        };
        let result = server.run_until(stopped).await;
        if let Some(connection_file) = connection_file {
            connection_file.remove();
        }
        Ok(result?)
    }
}

/// Returns the variables that begin with `LOGMILL_`. Fails if one of them is not UTF-8.
fn own_variables(all: impl Iterator<Item = (OsString, OsString)>) -> Result<Vec<(String, String)>> {
    let all = all.map(|(name, value)| (name.to_string_lossy().into_owned(), value));
    all.filter(|(name, _)| name.starts_with("LOGMILL_"))
        .map(|(name, value)| match value.into_string() {
            Ok(value) => Ok((name, value)),
            Err(_) => Err(usage(format!("the variable {name} is not UTF-8"))),
        })
        .collect()
}

/// Reloads the TLS certificate and the token file after a SIGHUP, and logs the result.
fn reload(reloader: &Reloader) {
    match reloader.reload() {
        Ok(()) => tracing::info!("certificate and tokens reloaded"),
        Err(error) => tracing::error!(
            "failed to reload certificate and tokens: {error}; that file's earlier content stays in use"
        ),
    }
}

/// Writes a connection file through which the user's other commands discover this broker. If it
/// listens on an ephemeral port, which makes it private, or if the write fails, logs how to connect
/// instead and returns `None`.
fn announce(server: &Server, listen: SocketAddr) -> Option<ConnectionFileGuard> {
    let connection = server.connection();
    if listen.port() != 0 {
        match ConnectionFileGuard::for_user(connection) {
            Ok(connection_file) => return Some(connection_file),
            Err(error) => {
                tracing::warn!(reason = format!("{error:#}"), "commands cannot find this broker")
            }
        }
    }
    let data = connection.data.display();
    tracing::info!("commands reach this broker with --connect {data}, or LOGMILL_CONNECT={data}");
    None
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt as _;

    use super::*;

    #[test]
    fn a_setting_that_is_not_utf_8_is_rejected() {
        let read = |name: &str| {
            own_variables([(name.into(), OsString::from_vec(b"m\xfcnchen".to_vec()))].into_iter())
        };
        assert!(read("CITY").unwrap().is_empty());
        assert!(read("LOGMILL_STORE").unwrap_err().to_string().contains("LOGMILL_STORE"));
    }
}
