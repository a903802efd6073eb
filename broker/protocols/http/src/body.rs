//! Reads request bodies, enforcing limits on size, time and memory.
//!
//! To *charge* a body means to count its size against a client's memory budget, for as long as a
//! [`MemoryPermit`] is held. Both request and response bodies are charged.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use bytes::Bytes;
use logmill_wire::{ErrorCode, Fault};

use super::Failure;
use super::client::Visitor;
use crate::limits;
use logmill_service::{Caller, MemoryBudget, MemoryPermit, TransferDeadline};

/// Receives a body of at most `max` bytes, charging it to the client's memory budget as it arrives.
///
/// # Errors
/// If the body is too large, too slow or incomplete.
pub(crate) async fn receive(
    body: Body,
    max: usize,
    memory: &MemoryBudget,
) -> Result<(Bytes, MemoryPermit), Failure> {
    receive_within(body, max, memory, limits::FRAME_DEADLINE).await
}

/// Receives a body of at most `max` bytes, charging it to `memory` as it arrives. The client may
/// pause for up to `grace`.
async fn receive_within(
    mut body: Body,
    max: usize,
    memory: &MemoryBudget,
    grace: Duration,
) -> Result<(Bytes, MemoryPermit), Failure> {
    let announced = body.size_hint().upper();
    if announced.is_some_and(|bytes| bytes > max as u64) {
        return Err(too_large(max));
    }

    // Without a content length, assume the maximum.
    let expected = announced.map_or(max, |bytes| usize::try_from(bytes).unwrap_or(max));
    let mut permit = memory.permit();
    let bytes =
        collect(&mut body, expected, max, &mut permit, TransferDeadline::new(grace)).await?;
    Ok((bytes, permit))
}

/// Receives a body whose signature authenticates the request.
///
/// The body is read under the memory budget and the deadline for unauthenticated clients. After
/// `verify` has accepted the body, it is charged to the budget of the authenticated caller. Returns
/// the caller and the value that `verify` has returned, and the body with its permit.
///
/// # Errors
/// The errors of [`receive`] and of `verify`, or if the connection limit is reached.
pub(super) async fn receive_signed<T, E: From<Failure>>(
    body: Body,
    max: usize,
    visitor: &Visitor,
    verify: impl FnOnce(&[u8]) -> Result<(Caller, T), E>,
) -> Result<(Caller, T, (Bytes, MemoryPermit)), E> {
    let _extension = visitor.connection.extend_visit();
    let budget = &visitor.peer.unverified;
    let (bytes, _unverified) =
        receive_within(body, max, budget, limits::AUTHENTICATION_DEADLINE).await?;

    let (caller, verified) = verify(&bytes)?;
    visitor.admit(caller.identity().account())?;

    let mut permit = caller.identity().requests().permit();
    permit.grow(bytes.len(), 0).await;
    Ok((caller, verified, (bytes, permit)))
}

/// Reads `body` to its end, growing `permit` as the data arrives. `expected` is the likely size in
/// bytes, and `max` is the limit.
async fn collect(
    body: &mut Body,
    expected: usize,
    max: usize,
    permit: &mut MemoryPermit,
    mut deadline: TransferDeadline,
) -> Result<Bytes, Failure> {
    let mut first = Bytes::new();
    let mut blocks = Blocks::default();
    let mut received = 0;
    loop {
        let next_frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx));
        let frame = tokio::select! {
            frame = deadline.wait(next_frame) => frame.map_err(|_| slow())?,
            () = permit.evicted() => return Err(slow()),
        };
        let Some(frame) = frame else { break };
        let frame = frame.map_err(|error| incomplete(&error))?;
        // Ignore trailers.
        let Ok(data) = frame.into_data() else { continue };

        received += data.len();
        if received > max {
            return Err(too_large(max));
        }
        deadline.advance(data.len());

        // A client that gets no memory is told to retry.
        let growing = permit.grow(received, expected.saturating_sub(received));
        deadline.wait(growing).await.map_err(|_| slow())?;

        // Most bodies arrive in one piece, and need no copy.
        if received == data.len() {
            first = data;
        } else {
            blocks.extend(&std::mem::take(&mut first));
            blocks.extend(&data);
        }
    }

    permit.grow(received, 0).await;
    Ok(if blocks.0.is_empty() { first } else { blocks.0.concat().into() })
}

/// The part of a body that has arrived so far, in blocks of equal size. A single growing buffer
/// would take up to twice the memory that its permit covers, and leave its earlier allocations
/// behind.
#[derive(Default)]
struct Blocks(Vec<Vec<u8>>);

impl Blocks {
    const BYTES: usize = 8 * 1024;

    fn extend(&mut self, mut data: &[u8]) {
        if let Some(last) = self.0.last_mut() {
            let (head, rest) = data.split_at(data.len().min(Self::BYTES - last.len()));
            last.extend_from_slice(head);
            data = rest;
        }
        for chunk in data.chunks(Self::BYTES) {
            let mut block = Vec::with_capacity(Self::BYTES);
            block.extend_from_slice(chunk);
            self.0.push(block);
        }
    }
}

/// Wraps a response body so that its memory permit is held until the body has been sent.
pub(crate) fn charged(bytes: Vec<u8>, memory: MemoryPermit) -> Bytes {
    Bytes::from_owner(ChargedBody { bytes, _memory: memory })
}

struct ChargedBody {
    bytes: Vec<u8>,
    _memory: MemoryPermit,
}

impl AsRef<[u8]> for ChargedBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The fault for a body that is truncated or has invalid chunks.
pub(super) fn incomplete(error: &axum::Error) -> Fault {
    Fault::bad_request(format!("incomplete request body: {error}"))
}

fn too_large(max: usize) -> Failure {
    let text = format!("request body is too large; the limit is {max} bytes");
    Fault::new(ErrorCode::RecordTooLarge, text).into()
}

fn slow() -> Failure {
    let text = "timed out reading the request body; retry the request";
    Fault::new(ErrorCode::Overloaded, text).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_keep_their_size_and_the_order_of_bytes() {
        let body: Vec<u8> = (0..=250).cycle().take(5 * Blocks::BYTES + 1).collect();
        for piece in [1, 1000, Blocks::BYTES, 2 * Blocks::BYTES + 1] {
            let mut blocks = Blocks::default();
            body.chunks(piece).for_each(|data| blocks.extend(data));
            assert_eq!(blocks.0.len(), 6);
            assert_eq!(blocks.0.concat(), body);
        }
    }
}
