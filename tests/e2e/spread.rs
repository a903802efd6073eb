//! Topics and deployments that are spread over the shards of a cluster.

mod backup;
mod client;
mod failover;
mod growth;
mod keys;
mod outputs;
mod pacing;
mod pipeline;
mod placement;
mod protocols;
mod replay;
mod sources;
mod state;
mod trace;
