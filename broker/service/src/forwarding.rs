//! Forwards requests to the broker of a cluster that owns their shard.
//!
//! A *shard* is a log with one owning broker, and a client may connect to any broker. So a broker
//! passes a request for another broker's shard on, over one stream of a *[link](Links)*, its
//! connection to that broker. Each such step is a *hop*.
//!
//! The owner may change at any time, and a request must not run twice. So the sender first writes a
//! [`Header`], and sends the request only after the receiver has accepted that. Until then, it
//! retries with whichever broker owns the shard. **After that it never retries**, since the request
//! may have run: the outcome of a lost stream is unknown.
//!
//! The stream then carries either a [`ForwardedStream`] with the client's own bytes, or one decoded
//! [call](calls). In both cases the receiver authenticates and authorizes the client itself, and
//! trusts the sender only for the client's [`Origin`].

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

use crate::links::{ForwardedStream, InFlight, LinkStream, Links, Origin, Route};
use crate::service::Service;
use crate::shard::Shard;
use crate::token::hash_token;
use crate::{Result, limits, metrics};
use messages::{Header, Purpose, Receipt};
use placement::Resource;

/// The wait before another attempt to reach a shard's owner.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a broker must be unreachable before that is logged. Shorter failures are normal: after
/// a restart, the others accept a broker's links only once they see its next heartbeat.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);
/// The most hops that a request needs while all brokers agree on its shard: to the owner of any
/// shard, to the owner of the controller shard, which knows all names, and to the owner of the
/// request's shard.
const DIRECT_HOPS_MAX: u8 = 3;
/// The wait before each hop beyond [`DIRECT_HOPS_MAX`], so that the brokers can learn of a name
/// that was just created or deleted.
const HOP_DELAY: Duration = Duration::from_millis(500);
/// The most hops of a request. Beyond that, it fails instead of circling between brokers.
const HOPS_MAX: u8 = 10;

/// The place where a request for a shard can now be run.
enum Reached {
    /// This broker owns the shard.
    Local(Arc<Shard>),
    /// The shard's owner has accepted this stream, and waits for the request.
    Remote(Box<dyn LinkStream>, InFlight),
}

/// Returns the fault for a request whose stream failed after the owner had accepted it, so that the
/// request may or may not have run. `cause` is only logged.
#[must_use]
pub fn unknown_outcome(cause: &dyn std::fmt::Display) -> Fault {
    tracing::debug!(%cause, "a forwarded request has no response");
    let text = "lost the connection to the broker that was serving the request, which may or may not have taken effect; a retry is safe for reads, and for records with an idempotency key in a topic with a dedupe window";
    Fault::new(ErrorCode::Unknown, text)
}

impl Service {
    /// Enables forwarding over these links to the other brokers. Only the first call has an effect.
    pub fn set_links(&self, links: Arc<dyn Links>) {
        self.forwarding.links.get_or_init(|| links);
    }

    /// Registers the channel on which a protocol's listener receives the forwarded streams that other brokers
    /// open for that protocol.
    pub fn accept_forwarded(&self, protocol: Protocol, listener: mpsc::Sender<ForwardedStream>) {
        self.forwarding.listeners.lock().push((protocol, listener));
    }

    /// Whether `secret` is the secret with which a live broker of the cluster authenticates its
    /// links. A client's token is never accepted.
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

    /// Finds the broker that serves a resource, and opens a forwarded stream to it unless it is this broker.
    /// Waits up to [`OWNER_WAIT`](limits::OWNER_WAIT) during a failover.
    ///
    /// # Errors
    /// Not owner, shutting down. In either case, the request has not been sent to any broker.
    pub async fn locate(
        &self,
        resource: &Resource,
        protocol: Protocol,
        origin: Origin,
    ) -> Result<Route> {
        let origin = Origin { hops: origin.hops.saturating_add(1), ..origin };
        let purpose = Purpose::ForwardedStream(origin);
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
                Route::Remote(ForwardedStream { stream, origin, in_flight })
            }
        })
    }

    /// Waits until this broker owns the resource's shard, or the shard's owner has accepted a
    /// stream for `purpose`. Retries for up to [`OWNER_WAIT`](limits::OWNER_WAIT).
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

    /// Opens a stream to the current owner of the header's shard, and waits until it accepts or
    /// declines the header. Gives up at `deadline`, or as soon as another broker owns the shard.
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

/// The reason that the owner of a shard did not accept a stream. The request was not sent.
enum Declined {
    /// The shard has no known owner, or its owner responded with this fault.
    Fault(Fault),
    /// The link to this owner failed or timed out.
    Unreachable(Box<BrokerView>, std::io::Error),
}

/// Returns the shard to which a fault redirects its request, or `None` unless its code is
/// `ErrorCode::OtherShard`.
pub(crate) fn redirect(fault: &Fault) -> Option<ShardId> {
    if fault.code != ErrorCode::OtherShard {
        return None;
    }
    u16::try_from(fault.index?).ok().map(ShardId)
}
