//! A connection and its memory budgets.

use std::net::SocketAddr;
use std::sync::Arc;

use logmill_wire::Protocol;

use crate::admission::{self, Account};
use crate::memory::MemoryBudget;
use crate::service::Service;

/// A connection, which may not have authenticated yet.
#[derive(Clone)]
pub struct Peer {
    /// The service that it is connected to.
    pub service: Arc<Service>,
    /// The client's protocol.
    pub protocol: Protocol,
    /// The remote address.
    pub address: SocketAddr,
    /// The memory budget for requests. Protocols get it from [`Identity::requests`](crate::Identity::requests).
    pub(crate) requests: MemoryBudget,
    /// The memory budget for unsent responses.
    pub responses: MemoryBudget,
    /// The memory budget for module uploads.
    pub uploads: MemoryBudget,
    /// The memory for a body whose signature is not verified yet.
    pub unverified: MemoryBudget,
}

impl Peer {
    /// Charges the connection's memory to the account that it has authenticated as. The returned
    /// copy keeps that account.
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
    /// Creates the budgets of a new connection.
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
