//! A client's connection before authentication, and its memory budgets.

use std::net::SocketAddr;
use std::sync::Arc;

use logmill_wire::Protocol;

use crate::admission::{self, Account};
use crate::memory::MemoryBudget;
use crate::service::Service;

/// A client's connection, which may not have authenticated yet.
#[derive(Clone)]
pub struct Peer {
    /// The service that the client is connected to.
    pub service: Arc<Service>,
    /// The client's protocol.
    pub protocol: Protocol,
    /// The client's address.
    pub address: SocketAddr,
    /// The memory budget for the client's requests. Protocols get it from
    /// [`Identity::requests`](crate::Identity::requests), so only after authentication.
    pub(crate) requests: MemoryBudget,
    /// The memory budget for responses that the client has not received yet.
    pub responses: MemoryBudget,
    /// The memory budget for module uploads.
    pub uploads: MemoryBudget,
    /// The memory budget for an HTTP body whose signature is not verified yet.
    pub unverified: MemoryBudget,
}

impl Peer {
    /// Charges the connection's memory to the account that the client has authenticated as. The
    /// returned copy keeps that account, even if a later request on the connection authenticates as
    /// another.
    pub(crate) fn assign_to(&self, account: &Account) -> Self {
        Self {
            requests: self.requests.assign_to(account),
            responses: self.responses.assign_to(account),
            uploads: self.uploads.assign_to(account),
            ..self.clone()
        }
    }
}

impl Service {
    /// Registers a new connection from `address`, and creates its memory budgets.
    pub fn peer(self: &Arc<Self>, protocol: Protocol, address: SocketAddr) -> Peer {
        let host = admission::host(address.ip());
        Peer {
            service: Arc::clone(self),
            protocol,
            address,
            requests: self.request_memory.new_budget(host),
            responses: self.response_memory.new_budget(host),
            uploads: self.upload_memory.new_budget(host),
            unverified: self.unverified_memory.new_budget(host),
        }
    }
}
