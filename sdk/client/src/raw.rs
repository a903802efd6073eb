//! A plain QUIC connection with a client's settings.

use quinn::{Connection, Endpoint, VarInt};

use crate::handshake::{Connected, handshake};
use crate::{ConnectOptions, Error};

/// A QUIC connection with the settings of a [`Client`](crate::Client) and no protocol, to benchmark
/// the network alone. Applications don't need it: a broker closes connections without a hello.
#[derive(Debug)]
pub struct RawConnection {
    endpoint: Endpoint,
    connection: Connection,
}

impl RawConnection {
    /// Completes the QUIC handshake with the address in the options, without sending a hello.
    ///
    /// # Errors
    /// The errors of [`Client::connect`](crate::Client::connect).
    pub async fn open(options: &ConnectOptions) -> Result<Self, Error> {
        let Connected { path, connection } = handshake(options, options.timeout).await?;
        Ok(Self { endpoint: path.endpoint, connection })
    }

    /// Returns the underlying QUIC connection.
    #[must_use]
    pub fn quic(&self) -> &Connection {
        &self.connection
    }

    /// Closes the connection, and waits until the other end has been notified.
    pub async fn close(self) {
        self.connection.close(VarInt::from_u32(0), b"done");
        self.endpoint.wait_idle().await;
    }
}
