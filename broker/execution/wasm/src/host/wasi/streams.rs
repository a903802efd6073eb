//! WASI's streams: stdout and stderr go to the module's log.

use bytes::Bytes;
use wasmtime::Result;
use wasmtime::component::Resource;
use wasmtime_wasi::p2::bindings::cli::{stderr, stdout};
use wasmtime_wasi::p2::bindings::io::streams as theirs;
use wasmtime_wasi::p2::bindings::io::streams::{
    Host as TheirStreams, HostInputStream as TheirInput, HostOutputStream as TheirOutput,
};
use wasmtime_wasi::p2::bindings::sync::io::streams;
use wasmtime_wasi::p2::{
    DynInputStream, DynOutputStream, DynPollable, OutputStream, Pollable, StreamError, StreamResult,
};

use super::clocks::now_or_never;
use crate::failure;
use crate::host::Host;
use crate::lines::{Printed, SharedLines};

/// The most bytes that a guest may write to stdout or stderr at once.
const PRINT_BYTES_MAX: usize = 64 << 10;

/// A WASI output stream that writes to the module's log.
struct Print {
    to: Printed,
    lines: SharedLines,
}

#[wasmtime_wasi::async_trait]
impl Pollable for Print {
    async fn ready(&mut self) {}
}

impl OutputStream for Print {
    fn write(&mut self, bytes: Bytes) -> StreamResult<()> {
        self.lines.lock().print(self.to, &bytes);
        Ok(())
    }

    fn flush(&mut self) -> StreamResult<()> {
        Ok(())
    }

    fn check_write(&mut self) -> StreamResult<usize> {
        Ok(PRINT_BYTES_MAX)
    }
}

impl Host {
    fn print_stream(&mut self, to: Printed) -> Result<Resource<DynOutputStream>> {
        let stream: DynOutputStream = Box::new(Print { to, lines: self.lines.clone() });
        Ok(self.table().push(stream)?)
    }
}

impl stdout::Host for Host {
    fn get_stdout(&mut self) -> Result<Resource<DynOutputStream>> {
        self.print_stream(Printed::Out)
    }
}

impl stderr::Host for Host {
    fn get_stderr(&mut self) -> Result<Resource<DynOutputStream>> {
        self.print_stream(Printed::Err)
    }
}

/// Unwraps the outcome of polling a stream operation once. Only streams that are always ready are
/// ever created; if one were not, the guest would trap.
fn expect_ready<T>(outcome: Option<StreamResult<T>>) -> StreamResult<T> {
    outcome.unwrap_or_else(|| Err(StreamError::Trap(failure::waits_forever().into())))
}

impl streams::Host for Host {
    fn convert_stream_error(&mut self, error: StreamError) -> Result<streams::StreamError> {
        Ok(match TheirStreams::convert_stream_error(self.table(), error)? {
            theirs::StreamError::LastOperationFailed(error) => {
                streams::StreamError::LastOperationFailed(error)
            }
            theirs::StreamError::Closed => streams::StreamError::Closed,
        })
    }
}

/// Implements methods of a stream by forwarding them to wasmtime-wasi. A method that is declared
/// with `now` returns directly. One with `ready` is async there, and is polled once.
macro_rules! forward {
    ($theirs:ident $stream:ident
        $($when:ident $method:ident($($argument:ident: $type:ty),*) -> $result:ty;)*
    ) => {$(
        fn $method(&mut self, stream: Resource<$stream>, $($argument: $type),*) -> $result {
            forward!(@$when $theirs::$method(self.table(), stream, $($argument),*))
        }
    )*};
    (@now $outcome:expr) => { $outcome };
    (@ready $outcome:expr) => { expect_ready(now_or_never($outcome)) };
}

impl streams::HostOutputStream for Host {
    forward! {
        TheirOutput DynOutputStream
        now check_write() -> StreamResult<u64>;
        now write(bytes: Vec<u8>) -> StreamResult<()>;
        ready blocking_write_and_flush(bytes: Vec<u8>) -> StreamResult<()>;
        now flush() -> StreamResult<()>;
        ready blocking_flush() -> StreamResult<()>;
        now subscribe() -> Result<Resource<DynPollable>>;
        now write_zeroes(len: u64) -> StreamResult<()>;
        ready blocking_write_zeroes_and_flush(len: u64) -> StreamResult<()>;
        now splice(from: Resource<DynInputStream>, len: u64) -> StreamResult<u64>;
        ready blocking_splice(from: Resource<DynInputStream>, len: u64) -> StreamResult<u64>;
    }

    fn drop(&mut self, stream: Resource<DynOutputStream>) -> Result<()> {
        now_or_never(TheirOutput::drop(self.table(), stream)).unwrap_or(Ok(()))
    }
}

impl streams::HostInputStream for Host {
    forward! {
        TheirInput DynInputStream
        now read(len: u64) -> StreamResult<Vec<u8>>;
        ready blocking_read(len: u64) -> StreamResult<Vec<u8>>;
        now skip(len: u64) -> StreamResult<u64>;
        ready blocking_skip(len: u64) -> StreamResult<u64>;
        now subscribe() -> Result<Resource<DynPollable>>;
    }

    fn drop(&mut self, stream: Resource<DynInputStream>) -> Result<()> {
        now_or_never(TheirInput::drop(self.table(), stream)).unwrap_or(Ok(()))
    }
}
