//! [`Admin`], which administers topics, deployments and the broker, and the requests beneath its
//! methods.
//!
//! An *impact* is a harmful consequence of a change, such as deleted records. The broker rejects a
//! change unless the request's [`Mode`] accepts all its impacts. An *upload* sends content that is
//! too large for a request, as raw bytes on a stream of its own.

mod dead_letters;
mod deployments;
mod erasures;
mod groups;
mod replays;
mod schedules;
mod state;
mod tokens;
pub(crate) mod topics;

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use logmill_model::limits::{MODULE_BYTES_MAX, VALUE_BYTES_MAX};
use logmill_model::{BackupReport, ModuleDescription, ProducerIdentity, ProducerName};
use logmill_wire::{
    Accepts, BrokerStatus, Change, ChangeReport, Control, Effect, ErrorCode, Fault, Mode, Request,
    Response, Sharded, StreamKind, Upload, ops,
};
use quinn::Connection;

use crate::retry::Retry;
use crate::stream::{self, FrameReader, FrameWriter};
use crate::{Client, Error};
pub use tokens::AwsToken;

/// The most bytes of an upload that are written to its stream at once.
const UPLOAD_CHUNK_BYTES: usize = 256 * 1024;

/// A handle for administering a broker. Each call uses its own stream, so calls don't wait for each
/// other.
///
/// If the connection is lost, a call is retried on a new one, for up to
/// [`ConnectOptions::retry_for`](crate::ConnectOptions::retry_for). A call that may already have
/// had an effect is not retried: it fails with [`Error::OutcomeUnknown`]. Every method can
/// fail with the connection errors of [`Error`]; each lists only its own.
///
/// [`call`](Self::call) runs any operation of [`ops`], including those without a method.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use logmill_client::{Client, ConnectOptions};
///
/// let client = Client::connect(ConnectOptions::discover(None)?).await?;
/// let topic = client.admin().create_topic("orders".parse()?, 3).await?;
/// assert_eq!(topic.partitions.len(), 3);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Admin {
    client: Client,
    /// Whether calls that are safe to repeat are retried without a time limit; see
    /// [`persistent`](Self::persistent).
    is_persistent: bool,
}

impl Admin {
    pub(crate) fn new(client: Client) -> Self {
        Self { is_persistent: client.retry_for() == Duration::MAX, client }
    }

    /// Returns a handle whose calls, if they are safe to repeat, outlast any outage of the broker
    /// or of its storage. Use it for loops that poll. A denial or a missing resource still fails a
    /// call at once.
    ///
    /// This is the default if [`retry_for`](crate::ConnectOptions::retry_for) is [`Duration::MAX`].
    #[must_use]
    pub fn persistent(self) -> Self {
        Self { is_persistent: true, ..self }
    }

    /// Returns the broker's status. In a cluster, topics, deployments and totals cover all shards;
    /// the other fields come from the owner of the controller shard.
    pub async fn status(&self) -> Result<BrokerStatus, Error> {
        self.call_all(ops::Status).await
    }

    /// Applies several changes to the definitions of resources at once, and returns a report for
    /// each; see [`ops::CatalogApply`].
    ///
    /// # Errors
    /// [`Error::Rejected`] with the impacts if `mode` does not accept them, or with the error and
    /// the index of a change that fails.
    pub async fn apply(
        &self,
        changes: Vec<Change>,
        mode: Mode,
    ) -> Result<Vec<ChangeReport>, Error> {
        let count = changes.len();
        let reports = self.call(ops::CatalogApply { changes, mode, shards: None }).await?;
        if reports.len() == count { Ok(reports) } else { Err(unexpected_response()) }
    }

    /// Makes the broker accept its machine's system clock after a jump. Retention and expiry then
    /// act on that time, which is an impact that `mode` must accept.
    ///
    /// # Errors
    /// [`Error::Rejected`] with the impact if `mode` does not accept it.
    pub async fn accept_clock(&self, mode: Mode) -> Result<(), Error> {
        self.call(ops::ClockAccept { mode }).await
    }

    /// Releases a broker that is held after a restore. Set `original_was_idle` only if the original
    /// log has done nothing since the backup.
    ///
    /// # Errors
    /// [`Error::Rejected`] if a shard is unavailable. The call can be repeated.
    pub async fn release(&self, original_was_idle: bool) -> Result<(), Error> {
        self.call(ops::Release { original_was_idle }).await
    }

    /// Adds a generation with all durable data to the backup repository `to`, and returns when it is
    /// complete. `to` is an absolute path on the broker's machine, or the URL of an object store. In
    /// a cluster, the owner of the controller shard copies all shards. [`status`](Self::status)
    /// shows the progress, and [`ops::Backup`] has further options.
    ///
    /// # Errors
    /// [`Error::Rejected`] if `to` is neither empty nor a repository, it cannot be written, or a log
    /// file is corrupt.
    pub async fn backup(&self, to: String) -> Result<BackupReport, Error> {
        self.call(ops::Backup { to: Some(to), keep: None, verify_all: false }).await
    }

    /// Describes the keys that encrypt the secrets in the broker's log, in the order of its key
    /// file, and then those that it lacks although secrets need them.
    ///
    /// # Errors
    /// [`Error::Rejected`] unless the token is an administrator's.
    pub async fn secrets_keys(&self) -> Result<Vec<logmill_wire::SecretsKeyUse>, Error> {
        self.call(ops::SecretsStatus).await
    }

    /// Encrypts all secrets that the broker can read with its first key, and then describes the
    /// keys like [`secrets_keys`](Self::secrets_keys).
    ///
    /// # Errors
    /// [`Error::Rejected`] if the broker has no key, or the brokers of a cluster have different
    /// first keys.
    pub async fn reencrypt_secrets(&self) -> Result<Vec<logmill_wire::SecretsKeyUse>, Error> {
        self.call(ops::SecretsReencrypt).await
    }

    /// Uploads a module: a WebAssembly component. Uploading the same bytes again has no effect.
    ///
    /// # Errors
    /// [`Error::Rejected`] with the reason if the broker refuses the module.
    pub async fn upload(&self, module: Bytes) -> Result<ModuleDescription, Error> {
        typed(self.send(Upload::for_module(module.len() as u64), module).await?)
    }

    /// Uploads a module, or the value of a record, and returns the response.
    fn send(&self, upload: Upload, bytes: Bytes) -> BoxFuture<'_, Result<Response, Error>> {
        Box::pin(async move {
            let is_record_value = upload.edit.is_some() || upload.schedule.is_some();
            let (max, code) = if is_record_value {
                (VALUE_BYTES_MAX, ErrorCode::RecordTooLarge)
            } else {
                (MODULE_BYTES_MAX, ErrorCode::ModuleRejected)
            };
            if bytes.len() > max {
                let text =
                    format!("the upload has {} bytes, at most {max} are allowed", bytes.len());
                return Err(Fault::new(code, text).into());
            }

            self.client.run(|connection| send(connection, upload.clone(), bytes.clone())).await
        })
    }

    /// Runs any operation of [`ops`] on the shard that owns its resource.
    ///
    /// # Errors
    /// [`Error::Rejected`] with the broker's reason; see [`Error`] for the others.
    pub async fn call<O: Control>(&self, operation: O) -> Result<O::Response, Error> {
        let effect = operation.effect();
        typed(self.exchange(operation.into(), effect).await?)
    }

    /// Runs an operation on every shard, and merges the responses.
    ///
    /// # Errors
    /// The same as for [`call`](Self::call).
    pub async fn call_all<O: Control + Sharded>(&self, operation: O) -> Result<O::Response, Error> {
        let mut all = self.call(operation.clone()).await?;
        for client in &self.client.all_shards().await?[1..] {
            let shard = Self { client: client.clone(), ..*self };
            let response = shard.call(operation.clone()).await?;
            operation.merge(&mut all, response);
        }
        Ok(all)
    }

    /// Sends a request, with retries, and returns its response. This function is not generic, so
    /// that the retry loop is compiled once.
    fn exchange(&self, request: Request, effect: Effect) -> BoxFuture<'_, Result<Response, Error>> {
        Box::pin(async move {
            let attempt = |connection| exchange(connection, request.clone(), effect);
            if self.is_persistent && matches!(effect, Effect::Read | Effect::Idempotent) {
                Retry::new(self.client.clone(), Duration::MAX)
                    .run(Error::is_transient, attempt)
                    .await
            } else {
                self.client.run(attempt).await
            }
        })
    }
}

/// Runs an operation without retries.
async fn call_once<O: Control>(connection: Connection, operation: O) -> Result<O::Response, Error> {
    let effect = operation.effect();
    typed(exchange(connection, operation.into(), effect).await?)
}

/// Converts a response to the type that its operation returns.
fn typed<T: TryFrom<Response>>(response: Response) -> Result<T, Error> {
    response.try_into().map_err(|_| unexpected_response())
}

/// Sends a request once, on a new control stream, and returns its response.
async fn exchange(
    connection: Connection,
    request: Request,
    effect: Effect,
) -> Result<Response, Error> {
    let has_side_effects = matches!(effect, Effect::Write | Effect::Admin);
    let (writer, reader) = stream::open(&connection, StreamKind::Control, &request).await?;
    finish(writer, reader, has_side_effects).await
}

/// Sends an upload and its content once, on a new stream, and returns the response.
async fn send(connection: Connection, upload: Upload, mut rest: Bytes) -> Result<Response, Error> {
    let (mut writer, reader) = stream::open(&connection, StreamKind::Upload, &upload).await?;
    while !rest.is_empty() {
        let chunk = rest.split_to(rest.len().min(UPLOAD_CHUNK_BYTES));
        match writer.send_raw(chunk).await {
            Ok(()) => {}
            // The broker has stopped reading, and its response has the reason.
            Err(quinn::WriteError::Stopped(_)) => break,
            Err(error) => return Err(Error::from(error).for_unsent()),
        }
    }

    // Repeating the upload of a module has no effect, and neither does that of a delayed record
    // with an idempotency key.
    let lacks_key = upload.schedule.is_some_and(|request| {
        request.record.control(logmill_model::Idempotency::HEADER).is_none()
    });
    let has_side_effects = upload.edit.is_some() || lacks_key;
    finish(writer, reader, has_side_effects).await
}

/// Ends the sending side of a request's stream, and receives the response.
///
/// If the request `has_side_effects`, a lost connection becomes [`Error::OutcomeUnknown`], so that
/// the request is not repeated.
async fn finish(
    mut writer: FrameWriter,
    mut reader: FrameReader,
    has_side_effects: bool,
) -> Result<Response, Error> {
    writer.finish();
    match reader.reply(Accepts::new(&[])).await {
        Err(error @ Error::Disconnected { .. }) if has_side_effects => Err(error.for_in_flight()),
        reply => reply,
    }
}

/// Registers a producer with the broker, without retries, and returns its identity.
pub(crate) async fn register_producer(
    connection: Connection,
    name: Option<ProducerName>,
) -> Result<ProducerIdentity, Error> {
    call_once(connection, ops::ProducerRegister { name }).await
}

/// A selection of the lines of a module's log, for [`Admin::module_logs`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogQuery {
    /// Only lines after the one with this sequence number are returned. `None` starts at the oldest
    /// line.
    pub after: Option<u64>,
    /// The maximum number of lines to return. The broker returns at most 1,000.
    pub max: u32,
    /// The time to wait for a new line if there is none yet, at most 30 s.
    pub wait: Duration,
}

impl Default for LogQuery {
    /// Selects all lines, up to 1,000, without waiting.
    fn default() -> Self {
        Self { after: None, max: logmill_wire::limits::LOG_LINES_MAX, wait: Duration::ZERO }
    }
}

fn unexpected_response() -> Error {
    Error::Protocol("the reply does not match the request".to_owned())
}

#[cfg(test)]
mod tests;
