//! Connects clients, and executes the requests that Python or JavaScript code makes to a client.
//!
//! Each request arrives as JSON, with optional binary *data*. An option that is `None` has the
//! default of [`logmill_client`].
//!
//! A *cursor* here is a sequence that the calling language iterates over, not the progress of a
//! lane.

mod dead_letters;
mod erasures;
mod replays;
mod state;
mod subscribe;

use std::collections::BTreeMap;
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use logmill_client::{
    Bytes, Client, Compression, ConnectOptions, ConnectTarget, DeployRequest, Deployed,
    DeploymentName, DeploymentPatch, IdempotencyKeys, ModuleDigest, OutputGrant, ProducerOptions,
    ReplayId, ReplayState, StartPosition, TopicDescription, TopicName, TopicPolicy, WorkerOptions,
};
use serde::Deserialize;

use crate::handle::Object;
use crate::operation::process;
use crate::producer::Producer;
use crate::unfinished::Owner;
use crate::value::map;
use crate::worker::Worker;
use crate::{Failure, Result, Value};

/// The options for connecting to a broker.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Connect {
    /// The broker's address, or `None` to discover a broker.
    target: Option<String>,
    token: Option<String>,
    /// The file with the CA certificate that verifies the broker.
    ca: Option<PathBuf>,
    /// The expected fingerprint of the broker's certificate.
    fingerprint: Option<String>,
    /// The name by which the client identifies itself to the broker.
    name: String,
    /// The longest time for which calls are retried while the broker is unreachable.
    retry_for_ms: Option<u64>,
    /// The number of the Node.js worker thread that the client belongs to, so that its clients can
    /// be flushed when that thread exits. Always 0 in Python.
    #[serde(default)]
    scope: u32,
}

/// A method of a client, with its arguments.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase", deny_unknown_fields)]
pub(crate) enum Request {
    CreateTopic {
        name: TopicName,
        partitions: Option<NonZeroU32>,
        dedupe_window_ms: Option<u64>,
    },
    /// Describes a topic.
    Topic {
        name: TopicName,
    },
    /// Creates a queue that reads the topics in `on`.
    CreateQueue {
        name: DeploymentName,
        on: Vec<TopicName>,
        start: Option<StartPosition>,
        max_attempts: Option<u32>,
    },
    /// Opens a producer for a topic.
    Producer {
        topic: TopicName,
        compression: Option<Codec>,
        retry_for_ms: Option<u64>,
    },
    Subscribe(subscribe::Subscribe),
    /// Starts a worker that leases the records of a queue.
    Worker {
        queue: DeploymentName,
        concurrency: Option<NonZeroUsize>,
        lease_ms: Option<u64>,
        name: Option<String>,
    },
    /// Reads a module's state. The request's data is the key, or the prefix of the keys.
    State(state::Read),
    /// Uploads a module, and results in its digest. The request's data is the component.
    Upload,
    Deploy(Deploy),
    /// Opens a cursor over the dead letters of a deployment.
    DeadLetters {
        name: DeploymentName,
    },
    Redrive(dead_letters::Redrive),
    Purge(dead_letters::Selection),
    Replay(replays::Start),
    /// Waits until a replay has ended, is paused, or is a repair that awaits confirmation.
    WaitForReplay {
        id: ReplayId,
    },
    ConfirmRepair(replays::Confirm),
    CancelReplay {
        id: ReplayId,
    },
    Erase(erasures::Erase),
    PreviewErasure(erasures::Erase),
    Erasure {
        id: logmill_client::wire::ErasureId,
    },
    /// Flushes the client's producers, closes its subscriptions that belong to a consumer group,
    /// and then closes its connections.
    Close,
}

/// The compression of a producer's batches.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Codec {
    None,
    Lz4,
    Zstd,
}

/// The arguments for deploying an uploaded module.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Deploy {
    name: DeploymentName,
    digest: ModuleDigest,
    /// The source topics.
    on: Option<Vec<TopicName>>,
    /// The granted outputs, each as `[ALIAS=]TOPIC`.
    out: Option<Vec<String>>,
    config: Option<BTreeMap<String, String>>,
    /// The position in the sources at which a new deployment starts.
    start: Option<StartPosition>,
    max_attempts: Option<u32>,
    idempotency_keys: Option<IdempotencyKeys>,
}

/// Connects to a broker, and returns the handle of the new client.
pub(crate) async fn connect(options: Connect) -> Result {
    static NEXT_CLIENT: AtomicU64 = AtomicU64::new(0);

    let Connect { target: connect, token, ca, fingerprint, name, retry_for_ms, scope } = options;
    // An empty token must not fall back to the default, which could be that of an administrator.
    if token.as_ref().is_some_and(|token| token.trim().is_empty()) {
        return Err(Failure::invalid("the token is empty"));
    }

    let mut options =
        ConnectOptions::discover_with(&ConnectTarget { connect, token, ca, fingerprint })?;
    if let Some(limit) = retry_for_ms {
        options = options.retry_for(Duration::from_millis(limit));
    }

    let owner = Owner { scope, client: NEXT_CLIENT.fetch_add(1, Ordering::Relaxed) };
    let client = Client::connect(options.client_name(name)).await?;
    Ok(Object::Client(client, owner).into())
}

/// Executes a request to a client. `data` is the request's binary argument, if it has one.
pub(crate) async fn call(
    client: Client,
    owner: Owner,
    request: Request,
    data: Option<Bytes>,
) -> Result {
    let admin = client.admin();
    Ok(match request {
        Request::CreateTopic { name, partitions, dedupe_window_ms } => {
            let policy = TopicPolicy { dedupe_window_ms, ..TopicPolicy::default() };
            let partitions = partitions.map_or(1, NonZeroU32::get);
            topic(admin.create_topic_with(name, partitions, policy).await?)
        }
        Request::Topic { name } => topic(admin.topic(name).await?),
        Request::CreateQueue { name, on, start: from, max_attempts } => {
            let patch = DeploymentPatch { on: Some(on), from, max_attempts, ..Default::default() };
            deployed(admin.deploy(DeployRequest::queue(name, None, patch)).await?)
        }
        Request::Producer { topic, compression, retry_for_ms } => {
            let default = ProducerOptions::default();
            let retry_for = retry_for_ms.map_or(default.retry_for, Duration::from_millis);
            let compression = match compression {
                None | Some(Codec::None) => Compression::None,
                Some(Codec::Lz4) => Compression::Lz4,
                Some(Codec::Zstd) => Compression::Zstd,
            };
            let options = ProducerOptions { compression, retry_for, ..default };
            Producer::open(client, owner, topic, options).await?
        }
        Request::Subscribe(subscribe) => subscribe.open(&client, owner).await?,
        Request::Worker { queue, concurrency, lease_ms, name } => {
            let mut options = WorkerOptions::new(queue);
            options = with(options, concurrency.map(NonZeroUsize::get), WorkerOptions::concurrency);
            options = with(options, lease_ms.map(Duration::from_millis), WorkerOptions::lease);
            Worker::start(&client, with(options, name, WorkerOptions::name))
        }
        Request::State(read) => read.open(admin, data).await?,
        Request::Upload => {
            let module = admin.upload(data.unwrap_or_default()).await?;
            module.digest.to_string().into()
        }
        Request::Deploy(deploy) => deployed(admin.deploy(deploy.try_into()?).await?),
        Request::DeadLetters { name } => dead_letters::open(&client, name).await?,
        Request::Redrive(redrive) => redrive.run(&admin).await?,
        Request::Purge(selection) => selection.purge(&admin).await?,
        Request::Replay(start) => replays::describe(admin.replay(start.into()).await?),
        Request::WaitForReplay { id } => replays::wait(&admin, id).await?,
        Request::ConfirmRepair(confirm) => confirm.run(&admin).await?,
        Request::CancelReplay { id } => {
            replays::describe(admin.set_replay(id, ReplayState::Canceled).await?)
        }
        Request::Erase(erase) => erase.run(&admin).await?,
        Request::PreviewErasure(erase) => erase.preview(&admin).await?,
        Request::Erasure { id } => erasures::describe(&admin, id).await?,
        Request::Close => {
            let finished = process()?.unfinished.finish(|other| other == owner).await;
            client.close().await;
            finished?
        }
    })
}

/// Applies a method of a builder if its argument is given.
fn with<B, T>(builder: B, argument: Option<T>, set: impl FnOnce(B, T) -> B) -> B {
    match argument {
        Some(argument) => set(builder, argument),
        None => builder,
    }
}

/// Converts the description of a topic for the calling language.
fn topic(topic: TopicDescription) -> Value {
    let partitions = topic.partitions.iter();
    let partitions = partitions.map(|range| map! { start: range.start, end: range.end });
    map! {
        name: topic.name.as_str(),
        partitions: Value::list(partitions),
        dedupe_window_ms: topic.policy.dedupe_window_ms,
        corrections: topic.corrections,
    }
}

/// Converts the result of a deploy for the calling language.
fn deployed(deployed: Deployed) -> Value {
    map! { name: deployed.name.as_str(), version: deployed.version }
}

impl TryFrom<Deploy> for DeployRequest {
    type Error = Failure;

    fn try_from(deploy: Deploy) -> Result<Self> {
        let Deploy { name, digest, on, out, config, start: from, max_attempts, idempotency_keys } =
            deploy;
        let parse = |grant: &String| grant.parse::<OutputGrant>().map_err(Failure::invalid);
        let out = out.map(|grants| grants.iter().map(parse).collect()).transpose()?;
        let config = config.map(Vec::from_iter);
        let patch = DeploymentPatch {
            on,
            out,
            config,
            from,
            max_attempts,
            idempotency_keys,
            ..Default::default()
        };
        Ok(Self { patch, ..Self::new(name, digest) })
    }
}
