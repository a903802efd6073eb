//! Serves upload streams, which carry content that may be larger than a request: a module, or the
//! value of a dead letter or delayed record.

use bytes::Bytes;
use logmill_model::Right;
use logmill_model::limits::{MODULE_BYTES_MAX, VALUE_BYTES_MAX};
use logmill_service::{MemoryPermit, Permission, ops};
use logmill_wire::{ErrorCode, Fault, Message, Operation as _, Response, Upload};
use tracing::debug;

use crate::client::Client;
use crate::error::StreamError;
use crate::stream::{FrameReader, FrameWriter, ReadEnd};

/// Serves an upload stream whose opening message is encoded in `bytes`.
pub(crate) async fn upload(
    client: &Client,
    bytes: &[u8],
    mut reader: FrameReader,
    mut writer: FrameWriter,
) {
    match receive_upload(client, bytes, &mut reader).await {
        Ok(response) => {
            if writer.reply(&response).await.is_ok() {
                writer.finish().await;
            }
        }
        Err(error) => error.end(&mut reader, writer).await,
    }
}

/// Authorizes an upload before receiving its content, and then runs the operation that it is for.
async fn receive_upload(
    client: &Client,
    bytes: &[u8],
    reader: &mut FrameReader,
) -> Result<Response, StreamError> {
    let caller = &client.caller;
    let shard = caller.identity().home();
    let Upload { length, edit, schedule } = Upload::from_bytes(bytes)?;
    match (edit, schedule) {
        (Some(edit), None) => {
            caller.authorize(ops::DlqEdit::NAME, &Permission::DeadLetters(&edit.name))?;
            let (value, _memory) = receive_value(client, reader, length).await?;
            return Ok(Response::Edited(caller.call(ops::DlqEdit { edit, value }).await?));
        }
        (None, Some(mut request)) if request.record.value.is_none() => {
            let permission = Permission::Topic(Right::Produce, &request.topic);
            caller.authorize(ops::ScheduleCreate::NAME, &permission)?;
            let (value, _memory) = receive_value(client, reader, length).await?;
            request.record.value = Some(value);
            return Ok(caller.dispatch(ops::ScheduleCreate(request).into()).await?);
        }
        (None, None) => {}
        _ => {
            return Err(bad(
                "an upload is the value of only one record, which has no other".to_owned()
            )
            .into());
        }
    }
    caller.authorize(ops::ModuleUpload::NAME, &Permission::AnyTopic(Right::Deploy))?;
    let length = check_length(length, MODULE_BYTES_MAX, "module", ErrorCode::ModuleRejected)?;
    let module = receive(reader, length, caller.identity().peer().uploads.permit());
    let (module, _memory) = shard.unless_stopping(module).await??;
    let description = caller.call(ops::ModuleUpload { component: module }).await?;
    debug!(digest = %description.digest, "module uploaded");
    Ok(Response::Module(description))
}

async fn receive_value(
    client: &Client,
    reader: &mut FrameReader,
    length: u64,
) -> Result<(Bytes, MemoryPermit), StreamError> {
    let length = check_length(length, VALUE_BYTES_MAX, "record", ErrorCode::RecordTooLarge)?;
    let value = receive(reader, length, client.caller.identity().requests().permit());
    client.caller.identity().home().unless_stopping(value).await?
}

/// Converts the announced length of an upload, or fails with `code` if it exceeds `max`. `what`
/// names the content in the error.
fn check_length(length: u64, max: usize, what: &str, code: ErrorCode) -> Result<usize, Fault> {
    let length = usize::try_from(length).ok().filter(|length| *length <= max);
    length.ok_or_else(|| {
        Fault::new(code, format!("the {what} is too large; at most {max} bytes are allowed"))
    })
}

fn bad(text: String) -> Fault {
    Fault::bad_request(text)
}

/// Reads the rest of the stream, which must be exactly `length` bytes, and grows `memory` as they
/// arrive.
async fn receive(
    reader: &mut FrameReader,
    length: usize,
    mut memory: MemoryPermit,
) -> Result<(Bytes, MemoryPermit), StreamError> {
    let mut content = Vec::with_capacity(length);
    let length_mismatch = |sent: String| {
        bad(format!("the upload has the wrong length: expected {length} bytes, {sent}"))
    };
    loop {
        let chunk = tokio::select! {
            biased;
            chunk = reader.raw() => chunk?,
            () = memory.evicted() => return Err(ReadEnd::Reclaimed.into()),
        };
        let Some(chunk) = chunk else { break };
        if chunk.len() > length - content.len() {
            return Err(length_mismatch("got more".to_owned()).into());
        }
        content.extend_from_slice(&chunk);
        memory.grow(content.len(), length - content.len()).await;
    }
    if content.len() < length {
        return Err(length_mismatch(format!("got {}", content.len())).into());
    }
    Ok((content.into(), memory))
}
