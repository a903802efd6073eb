//! Sends requests through an egress proxy.
//!
//! **The proxy is never given a host name.** The broker resolves the name, checks the addresses and asks
//! for a tunnel to one of them (`CONNECT IP:PORT`, RFC 9110), so DNS rebinding cannot lead the proxy to a
//! private address. TLS and the `host` header use the name. `reqwest` would pass the name to the proxy.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::header::USER_AGENT;
use http::uri::Scheme;
use http::{HeaderValue, Uri};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{HttpConnector, capture_connection};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use logmill_engine::{BoxError, HttpError};
use reqwest::{Body, Request, Response};
use rustls::{ClientConfig, RootCertStore};
use rustls_platform_verifier::ConfigVerifierExt as _;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use tower::Service;

use super::{AGENT, no_connection, no_response, resolve, warn_no_certificates, with_causes};
use crate::Error;
use crate::limits::{CONNECT_TIME_MAX, IDLE_CONNECTION_TIME, IDLE_CONNECTIONS_MAX};

/// A connection to the proxy.
type Stream = MaybeHttpsStream<TokioIo<TcpStream>>;

/// An HTTP proxy. Its own address may be private.
#[derive(Clone)]
pub(crate) struct Proxy {
    /// The proxy's URL, without its credentials.
    uri: Uri,
    authorization: Option<HeaderValue>,
}

impl Proxy {
    /// Parses `http[s]://[USER:PASSWORD@]HOST[:PORT]`. The error does not quote the text, because
    /// it may have a password.
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let is_valid = reqwest::Url::parse(text).is_ok_and(|url| {
            matches!(url.scheme(), "http" | "https")
                && url.path() == "/"
                && url.query().is_none()
                && url.fragment().is_none()
        });
        let any_target = Uri::from_static("https://example.com/");
        match Matcher::builder().all(text).build().intercept(&any_target) {
            Some(found) if is_valid => {
                Ok(Self { uri: found.uri().clone(), authorization: found.basic_auth().cloned() })
            }
            _ => {
                let text = "egress_proxy must be the URL of an HTTP proxy, without a path, such as http://USER:PASSWORD@proxy.example:3128";
                Err(Error::Config(text.to_owned()))
            }
        }
    }
}

/// A pool of connections through the proxy.
pub(super) struct ProxyClient(Client<HttpsConnector<Connector>, Body>);

impl ProxyClient {
    pub(super) fn new(proxy: &Proxy, allow_private: bool) -> Self {
        let tls = ClientConfig::with_platform_verifier().unwrap_or_else(|error| {
            warn_no_certificates(&error);
            ClientConfig::builder()
                .with_root_certificates(RootCertStore::empty())
                .with_no_client_auth()
        });
        Self::with_tls(proxy, allow_private, &Arc::new(tls))
    }

    pub(super) fn with_tls(proxy: &Proxy, allow_private: bool, tls: &Arc<ClientConfig>) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let mut tunnel =
            Tunnel::new(proxy.uri.clone(), HttpsConnector::from((tcp, Arc::clone(tls))));
        if let Some(authorization) = &proxy.authorization {
            tunnel = tunnel.with_auth(authorization.clone());
        }

        let connector = Connector { tunnel, allow_private };
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
            .pool_idle_timeout(IDLE_CONNECTION_TIME)
            .build(HttpsConnector::from((connector, Arc::clone(tls))));
        Self(client)
    }

    pub(super) async fn execute(
        &self,
        request: Request,
        deadline: Instant,
    ) -> Result<Response, HttpError> {
        let request = http::Request::<Body>::try_from(request);
        let mut request = request.map_err(|error| no_response(&error.without_url()))?;
        request.headers_mut().entry(USER_AGENT).or_insert_with(|| HeaderValue::from_static(AGENT));

        let connection = capture_connection(&mut request);
        match timeout_at(deadline, self.0.request(request)).await {
            Ok(Ok(response)) => Ok(Response::from(response.map(Body::wrap))),
            Ok(Err(error)) if error.is_connect() => Err(no_connection(&error)),
            Ok(Err(error)) => Err(no_response(&error)),
            Err(_) if connection.connection_metadata().is_some() => Err(HttpError::TimedOut),
            Err(_) => {
                let why = "connecting through the egress proxy timed out";
                Err(HttpError::Unreachable(why.to_owned()))
            }
        }
    }
}

/// Opens tunnels through the proxy, to the resolved addresses that requests may reach.
#[derive(Clone)]
struct Connector {
    tunnel: Tunnel<HttpsConnector<HttpConnector>>,
    allow_private: bool,
}

impl Connector {
    async fn connect(mut self, target: Uri) -> Result<Stream, BoxError> {
        let host = target.host().unwrap_or_default().trim_matches(['[', ']']);
        let default_port = if target.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 };
        let port = target.port_u16().unwrap_or(default_port);

        let addresses = resolve(host, self.allow_private).await?;
        let mut failure = format!("{host} has no address");
        for found in addresses {
            let address = SocketAddr::new(found.ip(), port);
            let uri: Uri = format!("http://{address}/").parse()?;
            let why = match timeout(CONNECT_TIME_MAX, self.tunnel.call(uri)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => with_causes(error.to_string(), &error),
                Err(_) => "timed out".to_owned(),
            };
            failure = format!("the egress proxy did not connect to {address}: {why}");
        }
        Err(failure.into())
    }
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Stream, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, target: Uri) -> Self::Future {
        Box::pin(self.clone().connect(target))
    }
}
