//! The errors that end a stream, and how the client learns of them.

use logmill_wire::{Error as WireError, ErrorCode, Fault, FrameType};

use crate::stream::{FrameReader, FrameWriter, ReadEnd};

/// The reason that a stream cannot continue.
pub(crate) enum StreamError {
    /// An error to report to the client.
    Fault(Fault),
    /// The client has disconnected.
    Disconnected,
}

impl StreamError {
    /// Ends the stream, and reports this error to the client if it is still connected.
    pub(crate) async fn end(self, reader: &mut FrameReader, writer: FrameWriter) {
        if let Self::Fault(fault) = self {
            reader.stop(fault.code);
            writer.reject(fault).await;
        }
    }
}

impl From<Fault> for StreamError {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl From<WireError> for StreamError {
    fn from(error: WireError) -> Self {
        Self::Fault(Fault::from(error))
    }
}

impl From<ReadEnd> for StreamError {
    fn from(end: ReadEnd) -> Self {
        let code = match end {
            ReadEnd::Disconnected(_) => return Self::Disconnected,
            ReadEnd::Malformed(WireError::TooLong { frame: FrameType::Produce, .. }) => {
                ErrorCode::BatchTooLarge
            }
            ReadEnd::Malformed(_) | ReadEnd::Truncated | ReadEnd::TimedOut => ErrorCode::BadRequest,
            ReadEnd::Reclaimed => ErrorCode::Overloaded,
        };
        Self::Fault(Fault::new(code, end.to_string()))
    }
}
