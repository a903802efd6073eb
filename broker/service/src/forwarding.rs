//! Forwards requests to the broker of a cluster that owns their shard.
//!
//! Each request takes one stream of a [link](Links). The sender writes a [`Header`], and sends the request
//! only after the receiver has accepted that. Until then, it retries with whichever broker owns the shard.
//! **After that it never retries**, since the request may have run: the outcome of a lost stream is unknown.
//!
//! The stream then carries either a [`Tunnel`] with the client's own bytes, or one [call](calls). In both
//! cases the receiver authenticates and authorizes the client itself, and trusts the sender only for its
//! [`Origin`].

pub(crate) mod calls;
mod incoming;
mod local;
mod messages;
mod peers;
pub(crate) mod placement;
mod probes;
pub(crate) mod requests;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use logmill_engine::BrokerView;
use logmill_model::ShardId;
use logmill_wire::{ErrorCode, Fault, Protocol};
use parking_lot::Mutex;
use subtle::ConstantTimeEq as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use crate::links::{InFlight, LinkStream, Links, Origin, Route, Tunnel};
use crate::service::Service;
use crate::shard::Shard;
use crate::token::hash_token;
use crate::{Result, limits, metrics};
use messages::{Header, Purpose, Receipt};
use placement::Resource;

/// The wait before another attempt to reach a shard's owner.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Shorter failures of a link are not logged: after a restart, others accept it with the next heartbeat.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);
/// A request needs this many hops at most while all brokers agree on its shard: to any owner, to the owner
/// of the controller shard, which knows all names, and to its own.
const DIRECT_HOPS_MAX: u8 = 3;
/// The wait before each further hop, so that the brokers can learn of a name that was just created or deleted.
const HOP_DELAY: Duration = Duration::from_millis(500);
const HOPS_MAX: u8 = 10;

/// The outcome of reaching a shard.
enum Reached {
    Local(Arc<Shard>),
    Remote(Box<dyn LinkStream>, InFlight),
}

/// The fault for a request whose stream failed after the owner had accepted it.
#[must_use]
pub fn unknown_outcome(cause: &dyn std::fmt::Display) -> Fault {
    tracing::debug!(%cause, "a forwarded request has no response");
    let text = "lost the connection to the broker that was serving the request, which may or may not have taken effect; a retry is safe for reads, and for records with an idempotency key in a topic with a dedupe window";
    Fault::new(ErrorCode::Unknown, text)
}

impl Service {
    /// Enables forwarding. Only the first call has an effect.
    pub fn set_links(&self, links: Arc<dyn Links>) {
        self.forwarding.links.get_or_init(|| links);
    }

    /// Passes the tunnels that other brokers open for a protocol to its listener.
    pub fn accept_tunnels(&self, protocol: Protocol, listener: mpsc::Sender<Tunnel>) {
        self.forwarding.listeners.lock().push((protocol, listener));
    }

    /// Whether this is the link secret of a live broker. No token of a client is.
    pub fn accepts_link(&self, secret: &str) -> bool {
        let hash = hex::encode(hash_token(secret));
        self.brokers()
            .iter()
            .filter_map(|broker| broker.address.link.as_ref())
            .any(|link| bool::from(link.secret_hash.as_bytes().ct_eq(hash.as_bytes())))
    }

    /// Waits until no request that this broker forwards, or that was forwarded to it, is in flight.
    pub async fn forwarding_idle(&self) {
        self.forwarding.in_flight.closed().await;
    }

    /// Finds the broker that serves a resource, and opens a tunnel if it is another one. Waits up to
    /// [`OWNER_WAIT`](limits::OWNER_WAIT) during a failover.
    ///
    /// # Errors
    /// Not owner, shutting down. The request has not been sent to any broker.
    pub async fn locate(
        &self,
        resource: &Resource,
        protocol: Protocol,
        origin: Origin,
    ) -> Result<Route> {
        let origin = Origin { hops: origin.hops.saturating_add(1), ..origin };
        let purpose = Purpose::Tunnel(origin);
        if origin.hops > DIRECT_HOPS_MAX && self.shard(self.shard_for(resource)).is_none() {
            if origin.hops > HOPS_MAX {
                let text = "the brokers disagree on the shard of this name, as they may briefly after it was created or deleted; try again";
                return Err(Fault::new(ErrorCode::NotOwner, text));
            }
            sleep(HOP_DELAY).await;
        }
        Ok(match self.reach(resource, protocol, purpose).await? {
            Reached::Local(shard) => Route::Local(shard),
            Reached::Remote(stream, in_flight) => {
                Route::Remote(Tunnel { stream, origin, in_flight })
            }
        })
    }

    /// Waits until the resource's shard is served here, or its owner has accepted a stream.
    fn reach<'a>(
        &'a self,
        resource: &'a Resource,
        protocol: Protocol,
        purpose: Purpose,
    ) -> BoxFuture<'a, Result<Reached>> {
        Box::pin(async move {
            let start = Instant::now();
            let deadline = start + limits::OWNER_WAIT;
            let count = |result| {
                if !matches!(purpose, Purpose::Peer) {
                    metrics::forwarded(protocol, result);
                }
            };
            loop {
                let shard = self.shard_for(resource);
                if let Some(local) = self.shard(shard) {
                    return Ok(Reached::Local(local));
                }
                if self.is_ending() {
                    return Err(Fault::shutting_down());
                }
                if self.cluster.is_none() {
                    return Err(Fault::new(
                        ErrorCode::NotOwner,
                        "the log is being recovered; try again",
                    ));
                }
                let header = Header { shard, protocol, purpose: purpose.clone() };
                let fault = match self.offer(&header, deadline).await {
                    Ok(reached) => {
                        count("ok");
                        return Ok(reached);
                    }
                    Err(Declined::Fault(fault)) => fault,
                    Err(Declined::Unreachable(owner, error)) => {
                        if start.elapsed() >= UNREACHABLE_AFTER {
                            self.report_unreachable(&owner, &error);
                        }
                        let text = format!(
                            "cannot reach broker {}, which owns shard {shard}; try again, or send the request to another broker",
                            owner.id
                        );
                        Fault::new(ErrorCode::NotOwner, text)
                    }
                };
                if !fault.retryable || Instant::now() + RETRY_DELAY >= deadline {
                    count(fault.code.name());
                    return Err(fault);
                }
                sleep(RETRY_DELAY).await;
            }
        })
    }

    /// Offers a stream to the current owner of a shard. Gives up as soon as another broker owns it.
    async fn offer(&self, header: &Header, deadline: Instant) -> Result<Reached, Declined> {
        let shard = header.shard;
        let unowned = || {
            let text = self.failure(Some(shard));
            let text = text.unwrap_or_else(|| {
                format!("no broker owns shard {shard} at the moment; try again")
            });
            Declined::Fault(Fault::new(ErrorCode::NotOwner, text))
        };
        let (Some(cluster), Some(links)) = (&self.cluster, self.forwarding.links.get()) else {
            return Err(unowned());
        };
        let mut brokers = cluster.brokers();
        let owner = placement::remote_owner(shard, &brokers.borrow_and_update()).cloned();
        let owner = owner.ok_or_else(unowned)?;
        let in_flight = InFlight(self.forwarding.in_flight.subscribe());
        let offered = timeout_at(deadline, async {
            let mut stream = links.open(&owner, header.purpose.traffic()).await?;
            messages::write(&mut stream, header).await?;
            let Receipt(receipt) = messages::read(&mut stream).await?;
            Ok((stream, receipt))
        });
        let has_moved = |brokers: &Vec<BrokerView>| {
            let current = placement::remote_owner(shard, brokers);
            current.is_none_or(|current| current.address != owner.address)
        };
        let moved = async { brokers.wait_for(has_moved).await.is_ok() };
        let offered: std::io::Result<_> = tokio::select! {
            offered = offered => offered.unwrap_or_else(|elapsed| Err(elapsed.into())),
            true = moved => return Err(unowned()),
        };
        match offered {
            Ok((stream, Ok(()))) => Ok(Reached::Remote(stream, in_flight)),
            Ok((_, Err(fault))) => Err(Declined::Fault(fault.into())),
            Err(error) => Err(Declined::Unreachable(Box::new(owner), error)),
        }
    }

    /// Logs that a broker is unreachable, at most once per [`OWNER_WAIT`](limits::OWNER_WAIT).
    fn report_unreachable(&self, broker: &BrokerView, error: &std::io::Error) {
        static LAST: Mutex<Option<Instant>> = Mutex::new(None);
        let mut last = LAST.lock();
        if last.is_none_or(|last| last.elapsed() >= limits::OWNER_WAIT) {
            *last = Some(Instant::now());
            let address = &broker.address.quic;
            tracing::warn!(broker = broker.id, address, %error, "cannot reach a broker to forward requests; if it is running, check that its UDP port is open to this machine");
        }
    }
}

/// The reason that a request was not sent.
enum Declined {
    Fault(Fault),
    Unreachable(Box<BrokerView>, std::io::Error),
}

/// The shard that an error names as the owner of a resource.
pub(crate) fn redirect(fault: &Fault) -> Option<ShardId> {
    let shard = fault.index.filter(|_| fault.code == ErrorCode::OtherShard)?;
    u16::try_from(shard).ok().map(ShardId)
}
