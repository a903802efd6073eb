//! A connection and its memory budgets.

use std::net::SocketAddr;
use std::sync::Arc;

use logmill_wire::Protocol;

use crate::admission;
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
    /// The memory budget for requests, before it is [charged to an account](crate::Caller::requests).
    pub(crate) requests: MemoryBudget,
    /// The memory budget for unsent responses.
    pub responses: MemoryBudget,
    /// The memory budget for module uploads.
    pub uploads: MemoryBudget,
    /// The memory for a body whose signature is not verified yet.
    pub unverified: MemoryBudget,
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
