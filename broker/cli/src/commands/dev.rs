//! `logmill dev`: runs a development broker and, optionally, a project.

mod development;
mod digest;
mod screen;
mod sources;
mod watch;

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use bytesize::ByteSize;
use logmill_client::{Client, ConnectOptions, ConnectionFile};
use logmill_server::{Config, ListenAddress, Server, Settings};

use crate::broker::{self, Mode, Stop};
use crate::connection_file::ConnectionFileGuard;
use crate::project::EnvironmentFlag;
use crate::{Hooks, Result, Session, code_cache, usage};
use development::Development;

/// The size of each file of a development broker's log. It is small, since the log takes the space
/// of at least three files.
const JOURNAL_FILE_BYTES: ByteSize = ByteSize::mib(32);

/// Run a development broker, optionally with a project
///
/// Runs the same broker as `serve`, on loopback. It creates topics on demand, and gives all rights to
/// clients without a token. Commands in this directory and below find it automatically.
///
/// With DIR, it also applies that directory's logmill.toml like `logmill apply`, feeds the input once,
/// and shows the logs and verdicts of the modules. Repeated lines are summarized;
/// `logmill module logs` has all of them. It applies the project again when a file changes, also after
/// an error. Type r and Enter to feed the input again; press Ctrl-C to stop.
///
/// Like `logmill module test`, it reports a module whose results for the input or the test file depend
/// on its variables.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill dev\n  logmill dev examples/github-triage")]
pub(crate) struct Args {
    /// Directory with a logmill.toml
    dir: Option<PathBuf>,
    #[command(flatten)]
    environment: EnvironmentFlag,
    /// Data directory [default: temporary]
    #[arg(long, value_name = "D")]
    data: Option<PathBuf>,
    /// Apply destructive changes of the project to the data of --data; temporary data needs no confirmation
    #[arg(long, requires = "dir", requires = "data")]
    yes: bool,
    /// Address for AMQP 0-9-1 (RabbitMQ) clients, e.g. 127.0.0.1:5672 [default: off]
    #[arg(long, value_name = "A:P|off")]
    amqp: Option<ListenAddress>,
    /// Address for Google Pub/Sub clients, e.g. 127.0.0.1:8085 [default: off]
    #[arg(long, value_name = "A:P|off")]
    pubsub: Option<ListenAddress>,
    /// Address for Redis Streams clients, e.g. 127.0.0.1:6379 [default: off]
    #[arg(long, value_name = "A:P|off")]
    redis: Option<ListenAddress>,
    /// Use free ports even if the standard HTTP and Kafka ports are available
    #[arg(
        long,
        env = "LOGMILL_FREE_PORTS",
        value_name = "true|false",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    free_ports: Option<bool>,
}

impl Args {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        let project = match self.dir {
            Some(dir) => {
                let may_destroy = self.yes || self.data.is_none();
                let project =
                    Development { dir, environment: self.environment.name()?, may_destroy };
                project.require_file()?;
                Some(project)
            }
            None if self.environment.env.is_some() => {
                return Err(usage("--env selects an environment of a project; give its directory"));
            }
            None => None,
        };

        let here = std::env::current_dir().context("cannot find the current directory")?;
        ensure_no_running_broker(&here).await?;
        let mut stop = Stop::on_signals()?;
        let (data, _temporary) = match self.data {
            Some(data) => (data, None),
            None => {
                if std::env::var_os("LOGMILL_DATA").is_some() {
                    tracing::warn!(
                        "LOGMILL_DATA is for `logmill serve`; without --data, all data is deleted at exit"
                    );
                }
                let dir = broker::temporary_dir(&std::env::temp_dir(), "logmill-dev-")?;
                (dir.path().to_owned(), Some(dir))
            }
        };

        let mut config = if self.free_ports.unwrap_or(false) {
            Config::with_free_ports(data.clone())
        } else {
            Config::with_ports(data.clone(), standard_port_if_free)
        };
        // QUIC clients read the port from the connection file.
        config.listen.set_port(0);
        config.amqp = self.amqp.unwrap_or(config.amqp);
        config.pubsub = self.pubsub.unwrap_or(config.pubsub);
        config.redis = self.redis.unwrap_or(config.redis);
        config.journal_file_bytes = JOURNAL_FILE_BYTES;
        let settings = Settings::check(config)?;

        let hooks = Hooks { shared_code_cache: code_cache::dir(), ..session.hooks.clone() };
        let server = broker::start(settings, Mode::Development, &hooks).await?;
        let connection = server.connection().clone();
        let connection_file = ConnectionFileGuard::in_project(&here, &connection)?;

        let result = tokio::select! {
            result = work(session, &server, &data, project) => result,
            () = stop.requested() => Ok(()),
            failure = server.engine().failed() => Err(anyhow!("the journal failed: {failure}")),
        };
        connection_file.remove();
        let stopped = server.shutdown().await;
        result?;
        Ok(stopped?)
    }
}

/// Returns `port` if it is free, and otherwise 0, which lets the system choose. A standard port is
/// preferred, since browsers, `curl` and Kafka clients don't read the connection file.
fn standard_port_if_free(port: u16) -> u16 {
    if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() { port } else { 0 }
}

/// Fails if a development broker is already running for the directory `here`, since a second one
/// would receive the commands meant for the first.
async fn ensure_no_running_broker(here: &Path) -> Result<()> {
    let file = here.join(".logmill/connection.json");
    let Ok(connection) = ConnectionFile::load(&file) else { return Ok(()) };
    let address = connection.address.clone();
    let options = ConnectOptions::from(connection).connect_timeout(Duration::from_secs(1));
    if let Ok(client) = Client::connect(options).await {
        client.close().await;
        bail!(
            "a broker is already running for this directory, at {address}; use it (`logmill apply DIR`) or stop it first"
        );
    }
    Ok(())
}

/// Announces that the broker is ready, and runs the project if there is one. Returns only on an
/// error.
async fn work(
    session: &mut Session,
    server: &Server,
    data: &Path,
    project: Option<Development>,
) -> Result<()> {
    broker::show_ready(&mut session.output, server, data)?;
    session.output.text(format_args!(
        "Commands in this directory find the broker automatically. Its console is at http://{}/. Press Ctrl-C to stop.",
        server.http_address()
    ))?;
    session.output.flush()?;
    let Some(project) = project else { return std::future::pending().await };
    let options = broker::connect_options(server)?.client_name("logmill dev");
    session.client = Some(Client::connect(options).await?);
    Box::pin(development::run(session, project)).await
}
