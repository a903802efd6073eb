//! Authenticates a client, and runs the commands about its connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use logmill_model::{RecordView, Timestamp};
use logmill_service::tcp::Visitor;
use logmill_service::{Caller, Peer, Shard, Topology};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::command::{ConnectionCommand, Credentials};
use crate::consumers::Consumers;
use crate::entry::{self, EntryId};
use crate::error::{Error, Result};
use crate::limits::{AUTHENTICATION_DEADLINE, REPLY_BYTES_MAX};
use crate::resp::{Reply, Version};
use crate::socket::Output;

/// The version of Redis that the broker reports. Clients choose their commands by it.
const REDIS_VERSION: &str = "7.2.0";

/// The state that all connections of a listener share.
#[derive(Default)]
pub(crate) struct Shared {
    /// The `CLIENT ID` of the most recent connection.
    last_client: AtomicU64,
    /// Counts the connections that wait in a blocking read: each holds a clone.
    pub(crate) blocked: Arc<()>,
    /// Notified when a Redis client creates a stream, to wake the reads that wait for a missing
    /// one.
    pub(crate) stream_created: Notify,
    pub(crate) consumers: Consumers,
}

/// The identity, settings and output of a connection.
pub(crate) struct Session {
    pub(crate) shared: Arc<Shared>,
    pub(crate) shard: Arc<Shard>,
    peer: Peer,
    /// Counts the connection against the connection limit of the credential with which the client
    /// authenticates.
    visitor: Visitor,
    /// The authenticated client and its view of the topics; `None` until it has authenticated.
    pub(crate) identity: Option<(Caller, Topology)>,
    /// When the connection is closed unless the client has authenticated.
    pub(crate) deadline: Instant,
    /// The number that `CLIENT ID` returns.
    id: u64,
    /// The name that `CLIENT SETNAME` has set; empty if there is none.
    name: String,
    pub(crate) output: Output,
}

/// What a command of an authenticated client needs in order to run.
pub(crate) struct Context<'a> {
    pub(crate) shared: &'a Shared,
    pub(crate) caller: &'a Caller,
    pub(crate) topology: &'a Topology,
    pub(crate) output: &'a mut Output,
}

impl Context<'_> {
    pub(crate) fn now(&self) -> Timestamp {
        self.caller.identity().home().now()
    }

    /// Waits until the token's throughput quota and the memory budget allow a reply with stream
    /// entries.
    pub(crate) async fn ready_to_read(&mut self) -> Result<()> {
        self.caller
            .identity()
            .home()
            .unless_stopping(self.caller.identity().meter().ready_to_read())
            .await?;
        self.output.reserve().await;
        Ok(())
    }

    /// Encodes `record` as the stream entry with this `id`, and counts it toward the size of the
    /// reply.
    pub(crate) fn entry(&mut self, id: EntryId, record: &impl RecordView) -> Reply {
        let encoded = entry::encode(id, record);
        self.output.charge(encoded.len());
        Reply::Encoded(encoded)
    }

    /// Encodes `record` as the stream entry with this `id`, and counts it toward both the size of
    /// the reply and the token's throughput quota.
    pub(crate) fn send_entry(&mut self, id: EntryId, record: &impl RecordView) -> Reply {
        self.caller
            .identity()
            .meter()
            .record_sent(1, logmill_model::BatchBuilder::encoded_bytes(record));
        self.entry(id, record)
    }

    /// Waits for the memory for another item of the reply, and fails if the reply has reached its
    /// maximum size. This is for commands whose client would mistake a truncated reply for the
    /// whole.
    pub(crate) async fn require_room(&mut self) -> Result<()> {
        self.output.reserve().await;
        if self.output.has_room() {
            return Ok(());
        }
        Err(Error::new(format_args!(
            "the reply exceeds {} MiB; read it in parts with a lower count",
            REPLY_BYTES_MAX >> 20
        )))
    }
}

impl Session {
    /// Starts the session of a new connection, which is anonymous if the broker allows that.
    pub(crate) fn new(
        shared: Arc<Shared>,
        shard: Arc<Shard>,
        peer: Peer,
        visitor: Visitor,
        output: Output,
    ) -> Self {
        let id = shared.last_client.fetch_add(1, Ordering::Relaxed) + 1;
        let mut session = Self {
            shared,
            shard,
            peer,
            visitor,
            identity: None,
            deadline: Instant::now(),
            id,
            name: String::new(),
            output,
        };
        session.reset();
        session
    }

    /// Returns to the state of a new connection, which is anonymous if the broker allows that.
    pub(crate) fn reset(&mut self) {
        self.output.version = Version::Resp2;
        self.name.clear();
        self.deadline = Instant::now() + AUTHENTICATION_DEADLINE;
        // A client that is not admitted anonymously may still have a token.
        self.identity = self.peer.anonymous(&self.shard).and_then(|caller| self.admit(caller).ok());
    }

    /// Counts the connection against the connection limit of the caller's credential, and returns
    /// the session's new identity.
    fn admit(&self, caller: Caller) -> Result<(Caller, Topology)> {
        let admitted = self.visitor.admit(&self.peer.service, caller.identity().account());
        admitted
            .map_err(|error| Error::new(format_args!("max number of clients reached: {error}")))?;
        let caller = caller.pinned(Arc::clone(&self.shard));
        let topology = caller.topology()?;
        Ok((caller, topology))
    }

    /// Returns the context for running a command, or fails with `NOAUTH` if the client has not
    /// authenticated.
    pub(crate) fn context(&mut self) -> Result<Context<'_>> {
        let Some((caller, topology)) = &self.identity else {
            return Err(Error::with_code("NOAUTH", "Authentication required."));
        };
        Ok(Context { shared: &self.shared, caller, topology, output: &mut self.output })
    }

    /// Runs `AUTH`. If it fails, the connection keeps its previous identity.
    pub(crate) async fn authenticate(&mut self, credentials: Credentials) -> Result<()> {
        let Credentials { user, token } = credentials;
        let caller = self.peer.authenticate(&self.shard, user.as_deref(), &token).await;
        let caller = caller.map_err(|fault| {
            let text = format!("invalid username-password pair: {}", fault.text);
            Error::with_code("WRONGPASS", text)
        })?;
        self.identity = Some(self.admit(caller)?);
        Ok(())
    }

    /// Runs `HELLO`: authenticates the client and sets the protocol version and the connection's
    /// name, each if it is given.
    pub(crate) async fn hello(
        &mut self,
        version: Option<Version>,
        credentials: Option<Credentials>,
        name: Option<String>,
    ) -> Result<Reply> {
        if let Some(credentials) = credentials {
            self.authenticate(credentials).await?;
        }

        let output = self.context()?.output;
        output.version = version.unwrap_or(output.version);
        let proto = if output.version == Version::Resp2 { 2 } else { 3 };
        if let Some(name) = name {
            self.name = name;
        }

        Ok(Reply::map([
            ("server", Reply::text("redis")),
            ("version", Reply::text(REDIS_VERSION)),
            ("proto", Reply::Integer(proto)),
            ("id", Reply::count(self.id)),
            ("mode", Reply::text("standalone")),
            ("role", Reply::text("master")),
            ("modules", Reply::Array(Vec::new())),
        ]))
    }

    /// Runs a command about the connection or the server, and returns its reply.
    pub(crate) fn run(&mut self, command: ConnectionCommand) -> Reply {
        match command {
            ConnectionCommand::Time => {
                let Timestamp(ms) = self.shard.now();
                Reply::Array(vec![Reply::text(ms / 1000), Reply::text(ms % 1000 * 1000)])
            }
            ConnectionCommand::Info(sections) => Reply::text(self.info(&sections)),
            ConnectionCommand::Id => Reply::count(self.id),
            ConnectionCommand::GetName if self.name.is_empty() => Reply::Null,
            ConnectionCommand::GetName => Reply::text(&self.name),
            ConnectionCommand::SetName(name) => {
                self.name = name;
                Reply::OK
            }
        }
    }

    /// Returns the text of `INFO` with the `wanted` sections, or with all if that list is empty.
    fn info(&self, wanted: &[String]) -> String {
        let server = format!(
            "redis_version:{REDIS_VERSION}\r\nlogmill_version:{}\r\nredis_mode:standalone\r\narch_bits:{}",
            env!("CARGO_PKG_VERSION"),
            usize::BITS,
        );
        let clients = format!("blocked_clients:{}", Arc::strong_count(&self.shared.blocked) - 1);
        let sections = [
            ("Server", server.as_str()),
            ("Clients", &clients),
            ("Persistence", "loading:0"),
            ("Replication", "role:master"),
            ("Cluster", "cluster_enabled:0"),
        ];

        let is_wanted = |section: &str| {
            let matches = |name: &String| {
                ["all", "default", "everything"].contains(&name.as_str())
                    || section.eq_ignore_ascii_case(name)
            };
            wanted.is_empty() || wanted.iter().any(matches)
        };
        let sections = sections.into_iter().filter(|(name, _)| is_wanted(name));
        Vec::from_iter(sections.map(|(name, lines)| format!("# {name}\r\n{lines}\r\n")))
            .join("\r\n")
    }
}
