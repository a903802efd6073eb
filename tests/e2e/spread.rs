//! Topics and deployments that are spread over the shards of a cluster.

mod backup;
mod client;
mod outputs;
mod pipeline;
mod placement;
mod protocols;
mod replay;
mod sources;
mod state;
mod trace;
