//! Serves the HTTP requests that another broker [forwards](crate::forwarding) to this one.
//!
//! A *forwarded stream* is a byte stream between two brokers that carries one request and its response.

use std::sync::Arc;

use axum::Router;
use logmill_service::ForwardedStream;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{Connection, Slot, serve_requests};
use crate::limits;

/// The header that names the client's account in a `102 Processing` response. The account is the
/// credential, such as a token, to which its connections are charged.
///
/// With that response, the broker that serves a forwarded request reports that it has authenticated
/// the client. The forwarding broker then counts the client's connection as authenticated, so that
/// it is not closed to make room for new ones during a long poll.
pub(crate) const ACCOUNT: &str = "logmill-account";

/// Serves the request in a stream from another broker.
pub(super) async fn serve(
    forwarded: ForwardedStream,
    slot: Slot,
    routes: Router,
    stop: CancellationToken,
) {
    let ForwardedStream { stream, origin, in_flight: _in_flight } = forwarded;
    let (mut requests, mut responses) = tokio::io::split(stream);
    let (written, unsent) = tokio::io::duplex(limits::HTTP_BUFFER_BYTES);
    let connection = Arc::new(Connection::new(origin, Arc::clone(&slot)));

    let serving = async {
        serve_requests(tokio::io::join(&mut requests, written), connection, routes, stop).await;
        // Closing the stream while the rest of a rejected body arrives would fail the response.
        let mut sink = tokio::io::sink();
        timeout(limits::HELLO_DEADLINE, tokio::io::copy(&mut requests, &mut sink)).await??;
        Ok(())
    };

    let sending = async {
        let mut unsent = BufReader::with_capacity(limits::HTTP_BUFFER_BYTES, unsent);
        // Hold the response back until it is known whether an interim response must precede it.
        tokio::select! {
            _ = slot.permit.wait() => {}
            first = unsent.fill_buf() => drop(first?),
        }
        if let Some(permit) = slot.permit.get() {
            let account = permit.account().encode();
            let admitted = format!("HTTP/1.1 102 Processing\r\n{ACCOUNT}: {account}\r\n\r\n");
            responses.write_all(admitted.as_bytes()).await?;
        }
        tokio::io::copy_buf(&mut unsent, &mut responses).await?;
        responses.shutdown().await
    };

    if let Err(error) = tokio::try_join!(serving, sending) {
        tracing::debug!(address = %origin.address, %error, "forwarded HTTP stream closed");
    }
}
