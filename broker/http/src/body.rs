//! Reads request bodies, enforcing size, time and memory limits.

use std::future::poll_fn;

use axum::body::{Body, HttpBody as _};
use bytes::{Bytes, BytesMut};
use logmill_wire::{ErrorCode, Fault};
use tokio::time::timeout;

use super::Failure;
use super::client::Visitor;
use crate::limits;
use logmill_service::{MemoryBudget, MemoryPermit};

/// Receives a body of at most `max` bytes, charging it to the client's memory budget as it arrives.
///
/// # Errors
/// If the body is too large, too slow or incomplete.
pub(crate) async fn receive(
    mut body: Body,
    max: usize,
    memory: &MemoryBudget,
) -> Result<(Bytes, MemoryPermit), Failure> {
    let announced = body.size_hint().upper();
    if announced.is_some_and(|bytes| bytes > max as u64) {
        return Err(too_large(max));
    }
    // Without a content length, assume the maximum.
    let expected = announced.map_or(max, |bytes| usize::try_from(bytes).unwrap_or(max));
    let mut permit = memory.permit();
    let arrived = timeout(limits::FRAME_DEADLINE, collect(&mut body, expected, max, &mut permit));
    let bytes = arrived.await.map_err(|_| slow())??;
    Ok((bytes, permit))
}

/// Receives a signed body under the budget and deadline for unauthenticated clients. After `verify`
/// has accepted it, its memory moves to the sender's budget.
///
/// # Errors
/// As [`receive`], or those of `verify`.
pub(super) async fn receive_signed<T, E: From<Failure>>(
    body: Body,
    max: usize,
    visitor: &Visitor,
    verify: impl FnOnce(&[u8]) -> Result<T, E>,
) -> Result<(T, (Bytes, MemoryPermit)), E> {
    let budget = &visitor.peer.unverified;
    let received = timeout(limits::AUTHENTICATION_DEADLINE, receive(body, max, budget)).await;
    let (bytes, _unverified) = received.map_err(|_| slow())??;
    let verified = verify(&bytes)?;
    visitor.admit()?;
    let mut permit = visitor.peer.requests.permit();
    permit.grow(bytes.len(), 0).await;
    Ok((verified, (bytes, permit)))
}

async fn collect(
    body: &mut Body,
    expected: usize,
    max: usize,
    permit: &mut MemoryPermit,
) -> Result<Bytes, Failure> {
    let mut first = Bytes::new();
    let mut all = BytesMut::new();
    loop {
        let frame = tokio::select! {
            frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)) => frame,
            () = permit.evicted() => return Err(slow()),
        };
        let Some(frame) = frame else { break };
        let frame =
            frame.map_err(|error| Failure::bad(format!("incomplete request body: {error}")))?;
        // Ignore trailers.
        let Ok(data) = frame.into_data() else { continue };
        let bytes = first.len() + all.len() + data.len();
        if bytes > max {
            return Err(too_large(max));
        }
        permit.grow(bytes, expected.saturating_sub(bytes)).await;
        // Most bodies arrive in one piece, and need no copy.
        if first.is_empty() && all.is_empty() {
            first = data;
            continue;
        }
        if all.is_empty() {
            all.reserve(expected.min(2 * bytes));
            all.extend_from_slice(&std::mem::take(&mut first));
        }
        all.extend_from_slice(&data);
    }
    let bytes = if all.is_empty() { first } else { all.freeze() };
    permit.grow(bytes.len(), 0).await;
    Ok(bytes)
}

fn too_large(max: usize) -> Failure {
    let text = format!("request body is too large; the limit is {max} bytes");
    Fault::new(ErrorCode::RecordTooLarge, text).into()
}

fn slow() -> Failure {
    let text = "timed out reading the request body; retry the request";
    Fault::new(ErrorCode::Overloaded, text).into()
}
