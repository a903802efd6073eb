//! Crash tests of the gateways and of clusters. `tests/guarantees/crash` covers a standalone broker with the
//! native client.

mod amqp;
mod cluster;
mod pubsub_redis;
mod spread;
