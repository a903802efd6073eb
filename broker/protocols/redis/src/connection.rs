//! Runs the requests of a Redis connection in order.
//!
//! Consecutive writes that have already arrived share a commit. **A reply is sent only once its
//! command is durable.**

use std::io::ErrorKind;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use logmill_service::tcp::{self, AdmissionError, TcpClient, TcpProtocol};
use logmill_service::{Fault, Service, Shard};
use logmill_wire::Protocol;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until, timeout};

use crate::command::{Ack, Add, Command, Handshake, Read, Write};
use crate::error::{Closed, Error, Result};
use crate::read::Reading;
use crate::resp::{Reply, Request};
use crate::session::{Context, Session, Shared};
use crate::socket::{Input, Output};
use crate::transaction::Transaction;
use crate::{groups, keys, limits, pending, read, write};

/// Serves Redis Streams on `listener` until the process stops. `tls` has the broker's current TLS
/// configuration.
pub fn serve(
    service: Arc<Service>,
    listener: TcpListener,
    tls: watch::Receiver<Arc<rustls::ServerConfig>>,
) -> BoxFuture<'static, ()> {
    let protocol = TcpProtocol {
        protocol: Protocol::Redis,
        name: "Redis",
        tls_hint: "use a rediss:// URL",
        alpn: None,
    };
    let shared = Arc::new(Shared::default());
    Box::pin(tcp::listen(service, protocol, listener, tls, |client| {
        tcp::serve_at_controller(client, Protocol::Redis, |client, shard| {
            Box::pin(serve_client(shared, client, shard))
        })
    }))
}

/// Serves one connection until it closes: runs its requests, and concurrently sends its replies.
async fn serve_client(
    shared: Arc<Shared>,
    client: TcpClient,
    shard: Arc<Shard>,
) -> Result<(), Closed> {
    let TcpClient { service, stream, origin, visitor, .. } = client;
    let peer = service.peer(Protocol::Redis, origin.address);
    let (reader, writer) = tokio::io::split(stream);
    let (output, sending) = Output::new(writer, peer.responses.clone());
    let connection = Connection {
        input: Input::new(reader),
        session: Session::new(shared, shard, peer, visitor, output),
        pipeline: Writes::default(),
        transaction: None,
        unauthenticated_requests: 0,
    };

    let mut running = Box::pin(connection.run());
    let mut sending = pin!(sending);
    tokio::select! {
        biased;
        result = &mut running => {
            // Sending ends if the client stalls.
            let wait = if result.is_ok() { Duration::MAX } else { limits::GOODBYE_DEADLINE };
            // Fails if the client has left.
            let _ = timeout(wait, sending).await;
            result
        }
        sent = &mut sending => match sent {
            Err(error) if error.kind() == ErrorKind::TimedOut => Err(error.into()),
            // What the client sent before it left still takes effect.
            _ => timeout(limits::FRAME_DEADLINE, running).await.unwrap_or(Ok(())),
        },
    }
}

/// Consecutive writes that run together. They are either all `XADD`s, or all `XACK`s for one group.
#[derive(Default)]
struct Writes {
    adds: Vec<Add>,
    acks: Vec<Ack>,
    /// The memory of the writes' requests, in bytes.
    bytes: usize,
}

impl Writes {
    /// Whether `write` can run together with these writes.
    fn can_join(&self, write: &Write) -> bool {
        match write {
            Write::Add(_) => self.acks.is_empty(),
            Write::Ack(ack) => {
                self.adds.is_empty() && self.acks.first().is_none_or(|first| first.name == ack.name)
            }
        }
    }

    fn push(&mut self, write: Write, bytes: usize) {
        self.bytes += bytes;
        match write {
            Write::Add(add) => self.adds.push(add),
            Write::Ack(ack) => self.acks.push(ack),
        }
    }

    /// Runs the writes, and returns the reply to each, in order.
    async fn run(self, cx: &Context<'_>) -> Vec<Reply> {
        if self.acks.is_empty() {
            write::add_all(cx, &self.adds).await
        } else {
            pending::ack_all(cx, &self.acks).await
        }
    }
}

/// The state of a connection's request loop.
struct Connection {
    input: Input,
    session: Session,
    /// The writes that have arrived, and have not run yet.
    pipeline: Writes,
    /// The commands that are queued since `MULTI`, or the first error among them. `None` outside a
    /// transaction.
    transaction: Option<Result<Transaction>>,
    /// The number of consecutive requests that have arrived while the client was not authenticated.
    unauthenticated_requests: u32,
}

/// Whether a connection stays open.
#[derive(PartialEq, Eq)]
enum Flow {
    Continue,
    End,
}

impl Connection {
    /// Runs requests until the connection ends, and then completes the buffered writes and replies.
    async fn run(mut self) -> Result<(), Closed> {
        let result = self.run_requests().await;
        self.commit_pipeline().await;
        if let Err(Closed::Rejected(error)) = &result {
            self.session.output.push(Err(error.clone()));
        }
        self.session.output.flush().await;
        result
    }

    /// Parses and runs requests until the client leaves or quits, or an error closes the
    /// connection.
    async fn run_requests(&mut self) -> Result<(), Closed> {
        loop {
            let bytes_max = match self.session.identity {
                Some(_) => limits::REQUEST_BYTES_MAX,
                None => limits::HANDSHAKE_BYTES_MAX,
            };
            let flow = match self.input.next(bytes_max)? {
                Some(request) => self.handle(request).await?,
                None => self.receive().await?,
            };
            if flow == Flow::End {
                return Ok(());
            }
            if self.session.output.is_due() {
                self.session.output.flush().await;
            }
        }
    }

    /// Completes and replies to all requests that have arrived, and then waits for more bytes.
    async fn receive(&mut self) -> Result<Flow, Closed> {
        self.commit_pipeline().await;
        self.session.output.flush().await;

        let queued_bytes = self.transaction.iter().flatten().map(|queued| queued.bytes).sum();
        let budget = self.session.identity.as_ref().map(|(caller, _)| caller.identity().requests());
        tokio::select! {
            biased;
            closed = interruption(&self.session) => Err(closed),
            is_open = self.input.fill(budget, queued_bytes) => {
                Ok(if is_open? { Flow::Continue } else { Flow::End })
            }
        }
    }

    /// Runs the buffered writes, and adds their replies to the output.
    async fn commit_pipeline(&mut self) {
        let writes = std::mem::take(&mut self.pipeline);
        if writes.bytes > 0
            && let Ok(cx) = self.session.context()
        {
            for reply in Box::pin(writes.run(&cx)).await {
                cx.output.push(reply);
            }
        }
    }

    /// Handles one request. A write is only buffered, a command in a transaction is queued, and any
    /// other command runs at once, after the buffered writes.
    async fn handle(&mut self, request: Request) -> Result<Flow, Closed> {
        let Request { arguments, bytes } = request;
        let mut command = Command::parse(arguments);
        if let Err(error) = self.session.context().map(drop) {
            self.unauthenticated_requests += 1;
            if self.unauthenticated_requests > limits::UNAUTHENTICATED_REQUESTS_MAX {
                return Err(error.into());
            }
            if !matches!(command, Ok(Command::Handshake(_)) | Err(Error { code: "NOPROTO", .. })) {
                command = Err(error);
            }
        } else {
            self.unauthenticated_requests = 0;
        }

        let joins = matches!(&command, Ok(Command::Write(write)) if self.pipeline.can_join(write));
        if !joins || self.pipeline.bytes >= limits::PIPELINE_BYTES {
            self.commit_pipeline().await;
        }

        let reply = match (command, self.transaction.take()) {
            (Ok(Command::Handshake(Handshake::Quit)), _) => {
                self.session.output.push(Reply::OK);
                return Ok(Flow::End);
            }
            (Ok(Command::Handshake(Handshake::Reset)), _) => {
                self.session.reset();
                Ok(Reply::Status("RESET"))
            }
            (command, Some(queued)) => self.continue_transaction(queued, command, bytes).await,
            (Ok(Command::Write(write)), None) => {
                self.pipeline.push(write, bytes);
                return Ok(Flow::Continue);
            }
            (Ok(Command::Read(read)), None) => match Box::pin(self.read(read, bytes)).await {
                Ok(Some(reply)) => Ok(reply),
                Ok(None) => return Ok(Flow::End),
                Err(Closed::Rejected(error)) => Err(error),
                Err(closed) => return Err(closed),
            },
            (Ok(command), None) => Box::pin(self.run_alone(command)).await,
            (Err(error), None) => Err(error),
        };

        self.session.output.cover_reply().await;
        self.session.output.push(reply);
        // A long pipeline of commands that never wait would keep the thread from other clients.
        tokio::task::yield_now().await;
        Ok(Flow::Continue)
    }

    /// Runs a command that neither joins buffered writes nor blocks, and returns its reply.
    async fn run_alone(&mut self, command: Command) -> Result<Reply> {
        let session = &mut self.session;
        match command {
            Command::Handshake(Handshake::Hello { version, credentials, name }) => {
                session.hello(version, credentials, name).await
            }
            Command::Handshake(Handshake::Auth(credentials)) => {
                session.authenticate(credentials).await.map(|()| Reply::OK)
            }
            Command::Multi => {
                self.transaction = Some(Ok(Transaction::default()));
                Ok(Reply::OK)
            }
            Command::Exec => Err(Error::new("EXEC without MULTI")),
            Command::Discard => Err(Error::new("DISCARD without MULTI")),
            Command::Constant(reply) => Ok(reply),
            Command::Connection(command) => Ok(session.run(command)),
            Command::Keys(command) => keys::run(&session.context()?, command).await,
            Command::Stream(key, command) => {
                read::run(&mut session.context()?, &key, command).await
            }
            Command::Group(name, command) => {
                groups::run(&mut session.context()?, &name, command).await
            }
            Command::Handshake(Handshake::Quit | Handshake::Reset)
            | Command::Write(_)
            | Command::Read(_) => unreachable!("`handle` runs them"),
        }
    }

    /// Handles a `command` that follows `MULTI`: runs or discards the `queued` transaction, or adds
    /// the command to it. `bytes` is the memory of the command's request. After a rejected command,
    /// `EXEC` fails.
    async fn continue_transaction(
        &mut self,
        mut queued: Result<Transaction>,
        command: Result<Command>,
        bytes: usize,
    ) -> Result<Reply> {
        let accepted = match (command, &mut queued) {
            (Ok(Command::Discard), _) => return Ok(Reply::OK),
            (Ok(Command::Exec), _) => {
                let transaction = queued.map_err(|error| {
                    let text = format!("Transaction discarded because of previous errors: {error}");
                    Error::with_code("EXECABORT", text)
                })?;
                return Box::pin(self.execute(transaction)).await;
            }
            (Ok(command), Ok(transaction)) => {
                transaction.push(command, bytes, self.session.shard.now())
            }
            (Ok(_), Err(_)) => Ok(()),
            (Err(error), _) => Err(error),
        };

        self.transaction = Some(match (queued, &accepted) {
            (Ok(_), Err(error)) => Err(error.clone()),
            (queued, _) => queued,
        });
        accepted?;
        Ok(Reply::Status("QUEUED"))
    }

    /// Runs `EXEC`: commits the transaction's writes, and then runs its other commands in order. If
    /// the commit fails, each command gets its error.
    async fn execute(&mut self, transaction: Transaction) -> Result<Reply> {
        let known = match transaction.commit(&self.session.context()?).await {
            Ok(known) => known,
            Err(error) => {
                return Ok(Reply::Array(vec![Err(error).into(); transaction.commands.len()]));
            }
        };

        let mut replies = Vec::with_capacity(known.len());
        for (command, known) in transaction.commands.into_iter().zip(known) {
            let reply = match (known, command) {
                (Some(reply), _) => Ok(reply),
                // As in Redis, a read in a transaction does not block.
                (None, Command::Read(read)) => {
                    let found = Reading::new(read).attempt(&mut self.session.context()?).await;
                    found.map(|found| found.unwrap_or(Reply::NullArray))
                }
                (None, command) => self.run_alone(command).await,
            };
            replies.push(reply.into());
            tokio::task::yield_now().await;
        }
        Ok(Reply::Array(replies))
    }

    /// Runs `XREAD` or `XREADGROUP`, and waits for entries if it has `BLOCK`. `bytes` is the memory
    /// of its request. Returns `None` if the client disconnects in the meantime.
    async fn read(&mut self, read: Read, bytes: usize) -> Result<Option<Reply>, Closed> {
        let block = read.block;
        if block.is_some() && bytes > limits::UNRESERVED_BYTES {
            return Err(Error::new("too many streams for a blocking read").into());
        }

        let mut timed_out = pin!(sleep(block.unwrap_or_default()));
        let shared = Arc::clone(&self.session.shared);
        let mut reading = Reading::new(read);
        let mut blocked = None;
        loop {
            let stream_created = shared.stream_created.notified();
            if let Some(reply) = reading.attempt(&mut self.session.context()?).await? {
                return Ok(Some(reply));
            }
            if block.is_none() {
                return Ok(Some(Reply::NullArray));
            }

            self.input.release_memory();
            self.session.output.flush().await;
            // `INFO` counts the blocked clients by the clones of this `Arc`.
            blocked.get_or_insert_with(|| Arc::clone(&shared.blocked));
            tokio::select! {
                biased;
                () = self.input.closed() => return Ok(None),
                closed = interruption(&self.session) => return Err(closed),
                () = &mut timed_out => return Ok(Some(Reply::NullArray)),
                changed = reading.changed(stream_created) => changed?,
            }
        }
    }
}

/// Waits until an idle connection must end: its shard stops, its rights change, or it has not
/// authenticated in time. The client then reconnects, to the new owner or with its new rights.
async fn interruption(session: &Session) -> Closed {
    let unauthorized = async {
        match &session.identity {
            Some((caller, _)) => Closed::Interrupted(caller.identity().revoked().await),
            None => {
                sleep_until(session.deadline).await;
                AdmissionError::HandshakeTimeout.into()
            }
        }
    };
    tokio::select! {
        biased;
        () = session.shard.stopping() => Closed::Interrupted(Fault::shutting_down()),
        closed = unauthorized => closed,
    }
}
