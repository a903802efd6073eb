//! Tests of the server over real QUIC on loopback, with the real engine on an in-memory storage
//! that can stall and fail, and a client that sends raw frames, including invalid ones.

mod clock;
mod compressed;
mod control;
mod handles;
mod handshake;
mod http;
mod lifecycle;
mod produce;
mod sequences;
mod shared_commits;
mod subscribe;
mod support;
mod topics;
mod upload;
