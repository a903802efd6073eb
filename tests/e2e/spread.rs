//! Topics and deployments that are spread over the shards of a cluster.

mod backup;
mod client;
mod pipeline;
mod protocols;
mod proxies;
mod replay;
mod sources;
mod state;
mod trace;
