//! Serves the HTTP requests that another broker [forwards](crate::forwarding) to this one.
//!
//! A *forwarded stream* is a byte stream between two brokers that carries one request and its response.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Router;
use futures_util::FutureExt as _;
use logmill_service::{ForwardedStream, LinkStream};
use parking_lot::Mutex;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncWriteExt as _, BufReader, ReadBuf, ReadHalf,
};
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
    let (requests, mut responses) = tokio::io::split(stream);
    let mut requests = SharedReader(Arc::new(Mutex::new(requests)));
    let (written, unsent) = tokio::io::duplex(limits::HTTP_BUFFER_BYTES);
    let connection = Arc::new(Connection::new(origin, Arc::clone(&slot)));

    let served = tokio::io::join(requests.clone(), written);
    let serving = serve_requests(served, connection, routes, stop).map(Ok);

    // After an upgrade to a WebSocket, this continues although `serving` has ended.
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

    let exchange = async {
        tokio::try_join!(serving, sending)?;
        // Closing the stream while the rest of a rejected body arrives would fail the response.
        let mut sink = tokio::io::sink();
        timeout(limits::HELLO_DEADLINE, tokio::io::copy(&mut requests, &mut sink)).await?
    };
    if let Err(error) = exchange.await {
        tracing::debug!(address = %origin.address, %error, "forwarded HTTP stream closed");
    }
}

/// The receiving half of a forwarded stream. The HTTP server owns one clone, and the other can read
/// what the server has left.
#[derive(Clone)]
struct SharedReader(Arc<Mutex<ReadHalf<Box<dyn LinkStream>>>>);

impl AsyncRead for SharedReader {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(cx, buffer)
    }
}
