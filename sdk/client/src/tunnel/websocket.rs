//! Opens the WebSocket of a tunnel, and passes datagrams between it and quinn.

use std::fmt::Display;
use std::sync::Arc;

use futures_util::{SinkExt as _, StreamExt as _};
use http::header::{AUTHORIZATION, USER_AGENT};
use http::{HeaderValue, StatusCode, Uri};
use logmill_wire::tunnel::{BROKER_PARAMETER, DATAGRAM_BYTES_MAX, FINGERPRINT_HEADER, PATH};
use logmill_wire::{ErrorCode, Fault};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_websockets::{ClientBuilder, Config, Limits, Message, WebSocketStream, upgrade};

use super::socket::{QueueSocket, Queues};
use super::{Tunnel, TunnelOptions};
use crate::transport::{Lost, Path, PathKind};
use crate::{ConnectOptions, Error, tls};

/// The size in bytes at which datagrams are written to the WebSocket, even if more are queued.
const WRITE_BYTES: usize = 64 * 1024;
/// The `user-agent` of the request for a tunnel. Many firewalls reject a request without one.
const AGENT: &str = concat!("logmill-client/", env!("CARGO_PKG_VERSION"));

/// A TCP connection with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// Opens a tunnel with the token of `options`. Has no time limit of its own.
pub(crate) async fn open(
    options: &ConnectOptions,
    tunnel: &TunnelOptions,
) -> Result<Tunnel, Error> {
    let opening = Opening { options, tunnel };
    let uri = request_uri(tunnel)?;
    let is_tls = uri.scheme_str() == Some("https");
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let port = uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 });

    let failed = |error: std::io::Error| opening.failed(&error);
    let tcp = TcpStream::connect((host, port)).await.map_err(failed)?;
    tcp.set_nodelay(true).map_err(failed)?;
    let (local, remote) = (tcp.local_addr().map_err(failed)?, tcp.peer_addr().map_err(failed)?);
    let stream: Box<dyn Stream> =
        if is_tls { Box::new(opening.encrypt(tcp, host).await?) } else { Box::new(tcp) };

    let (websocket, response) = opening.upgrade(stream, uri).await?;
    let announced = response.headers().get(FINGERPRINT_HEADER);
    let announced = announced.and_then(|value| value.to_str().ok()?.parse().ok());

    let (socket, queues) = QueueSocket::new(local, remote);
    let path = Path::new(Arc::new(socket), remote, PathKind::Tunnel).map_err(failed)?;
    tokio::spawn(pass_datagrams(websocket, queues, Arc::clone(&path.lost)));
    Ok(Tunnel { path, announced })
}

/// Returns the URI of the request that opens a tunnel. The URL may have a path, under which a
/// proxy serves the broker.
fn request_uri(tunnel: &TunnelOptions) -> Result<Uri, Error> {
    let invalid = || {
        Error::Options(
            "invalid URL of a broker; use https://HOST[:PORT][/PATH] or http://…".to_owned(),
        )
    };
    if tunnel.url.contains(['?', '#', '@']) {
        return Err(invalid());
    }

    let base = tunnel.url.trim_end_matches('/');
    let text = match &tunnel.broker {
        Some(broker) => format!("{base}{PATH}?{BROKER_PARAMETER}={broker}"),
        None => format!("{base}{PATH}"),
    };
    let uri: Uri = text.parse().map_err(|_| invalid())?;
    let (Some(authority), Some(host)) = (uri.authority(), uri.host()) else {
        return Err(invalid());
    };
    let has_invalid_port = authority.as_str() != host && uri.port_u16().is_none();
    if uri.scheme().is_none() || host.is_empty() || has_invalid_port {
        return Err(invalid());
    }
    Ok(uri)
}

/// The steps of opening one tunnel, and their errors.
struct Opening<'a> {
    options: &'a ConnectOptions,
    tunnel: &'a TunnelOptions,
}

impl Opening<'_> {
    /// Completes the outer TLS handshake.
    async fn encrypt(&self, tcp: TcpStream, host: &str) -> Result<TlsStream<TcpStream>, Error> {
        let name = self.tunnel.server_name.as_deref().unwrap_or(host);
        let name = ServerName::try_from(name.to_owned()).map_err(|error| self.rejected(&error))?;
        let config = tls::https_config(&self.tunnel.trust)?;

        TlsConnector::from(Arc::new(config)).connect(name, tcp).await.map_err(|error| {
            match error.get_ref().and_then(|cause| cause.downcast_ref()) {
                Some(rustls::Error::InvalidCertificate(_)) => self.rejected(&format_args!(
                    "{error}; specify the certificate authority with --ca FILE or LOGMILL_CA"
                )),
                Some(_) => self.rejected(&format_args!("TLS failed: {error}")),
                None => self.failed(&error),
            }
        })
    }

    /// Sends the HTTP request that turns the stream into a WebSocket.
    async fn upgrade(
        &self,
        stream: Box<dyn Stream>,
        uri: Uri,
    ) -> Result<(WebSocketStream<Box<dyn Stream>>, upgrade::Response), Error> {
        let bearer = HeaderValue::try_from(format!("Bearer {}", self.options.token));
        let bearer =
            bearer.map_err(|_| Error::Options("the token has invalid characters".to_owned()))?;
        let request = ClientBuilder::from_uri(uri)
            .config(Config::default().flush_threshold(WRITE_BYTES))
            .limits(Limits::default().max_payload_len(Some(DATAGRAM_BYTES_MAX.into())))
            .add_header(AUTHORIZATION, bearer)
            .and_then(|request| request.add_header(USER_AGENT, HeaderValue::from_static(AGENT)))
            .map_err(|error| self.rejected(&error))?;

        request.connect_on(stream).await.map_err(|error| match error {
            tokio_websockets::Error::Upgrade(upgrade::Error::DidNotSwitchProtocols(status)) => {
                self.refused(status)
            }
            tokio_websockets::Error::Upgrade(error) => self.rejected(&format_args!(
                "the response is not that of a broker's HTTP port: {error}"
            )),
            error => self.failed(&error),
        })
    }

    /// Returns the error for an HTTP status, which may come from the broker or from a proxy.
    fn refused(&self, status: u16) -> Error {
        let url = &self.tunnel.url;
        let with_status = |advice: &str| format!("HTTP status {status}: {advice}");
        match StatusCode::from_u16(status).unwrap_or_default() {
            StatusCode::UNAUTHORIZED => {
                let text = format!(
                    "{url} rejects the token: it is missing, invalid, was revoked or has expired; ask the broker's operator for a new one"
                );
                Fault::new(ErrorCode::Unauthenticated, text).into()
            }
            StatusCode::SERVICE_UNAVAILABLE => {
                let advice = with_status("no broker is ready, or it has too many connections");
                Fault::new(ErrorCode::NotOwner, format!("{url} responds with {advice}")).into()
            }
            StatusCode::NOT_FOUND => self.failed(&with_status(
                "no broker is ready at this URL, or its tunnel is disabled; start the broker with --http-tunnel",
            )),
            StatusCode::FORBIDDEN => self.rejected(&with_status(
                "use https://, or start the broker with --http-behind-proxy if a proxy is in front of it",
            )),
            StatusCode::UPGRADE_REQUIRED => self.rejected(&with_status(
                "a proxy in front of the broker must pass on WebSockets",
            )),
            StatusCode::MISDIRECTED_REQUEST => {
                self.failed(&with_status("this broker is not a live member of the cluster"))
            }
            other if other.is_server_error() || other == StatusCode::TOO_MANY_REQUESTS => {
                self.failed(&with_status("the broker cannot be reached"))
            }
            _ => self.rejected(&with_status("is this a broker's HTTP port?")),
        }
    }

    /// Returns the error for a failure that may be temporary.
    fn failed(&self, reason: &dyn Display) -> Error {
        self.options
            .connect_failed(format!("cannot open a tunnel at {}: {reason}", self.tunnel.url))
    }

    /// Returns the error for a failure that suggests a wrong URL or setting, which retrying does not
    /// fix. If the URL has worked before, the failure counts as temporary: while no broker is ready,
    /// a proxy may respond with any status, a default page or its default certificate.
    fn rejected(&self, reason: &dyn Display) -> Error {
        let mut error = self.failed(reason);
        if let Error::Connect { is_rejected, .. } = &mut error {
            *is_rejected = !self.options.has_connected;
        }
        error
    }
}

/// Passes datagrams in both directions, until quinn drops its socket or the WebSocket is closed.
/// Then sets `lost`.
async fn pass_datagrams(websocket: WebSocketStream<Box<dyn Stream>>, queues: Queues, lost: Lost) {
    let Queues { mut outgoing, incoming } = queues;
    let (mut writer, mut reader) = websocket.split();

    let sending = async {
        while let Some(datagram) = outgoing.recv().await {
            writer.feed(Message::binary(datagram)).await?;
            if outgoing.is_empty() {
                writer.flush().await?;
            }
        }
        Ok(())
    };
    // Reading never waits for writing, so the broker may do both in turn.
    let receiving = async {
        while let Some(message) = reader.next().await {
            let message = message?;
            if message.is_binary() {
                // If the queue is full, the datagram is lost.
                let _ = incoming.try_send(message.into_payload().into());
            }
        }
        Ok(())
    };

    let result: Result<(), tokio_websockets::Error> = tokio::select! {
        result = sending => result,
        result = receiving => result,
    };
    if let Err(error) = result {
        tracing::debug!(%error, "the tunnel failed");
    }
    // Nothing else sets it.
    let _ = lost.set(());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uri(url: &str, broker: Option<&str>) -> Result<String, Error> {
        let tunnel = TunnelOptions {
            url: url.to_owned(),
            trust: Vec::new(),
            server_name: None,
            broker: broker.map(str::to_owned),
            trusts_announced_certificate: false,
        };
        request_uri(&tunnel).map(|uri| uri.to_string())
    }

    #[test]
    fn the_request_keeps_the_path_of_the_url() {
        assert_eq!(uri("https://a.example/", None).unwrap(), "https://a.example/tunnel");
        assert_eq!(
            uri("http://[::1]:8/logmill", Some("[::2]:7")).unwrap(),
            "http://[::1]:8/logmill/tunnel?broker=[::2]:7"
        );
    }

    #[test]
    fn no_part_of_a_url_is_ignored() {
        for url in [
            "https://",
            "http://a:x",
            "http://a:70000",
            "http://u:p@a",
            "http://a/?b",
            "http://a b",
        ] {
            assert!(matches!(uri(url, None), Err(Error::Options(_))), "{url}");
        }
    }
}
