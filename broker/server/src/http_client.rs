//! Sends the HTTP requests of webhooks and modules, for the engine.
//!
//! **A request reaches a private address only with a *grant***, a permission in its deployment's
//! settings. A *private* address is any that is not public on the internet. The check applies to
//! the resolved address, since a name can resolve to any address, and to a different one each time.

mod address;
mod proxy;

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use logmill_engine::{BodyCut, BoxError, HttpClient, HttpError, HttpRequest, HttpResponse};
use logmill_model::Secret;
use logmill_task::offload_while;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::CONTENT_LENGTH;
use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Method, Request, Response};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use crate::limits::{
    BODY_INLINE_BYTES_MAX, CONNECT_TIME_MAX, IDLE_CONNECTION_TIME, IDLE_CONNECTIONS_MAX,
};
use crate::private_file;
pub(crate) use proxy::Proxy;
use proxy::ProxyClient;

/// The default `user-agent`.
const AGENT: &str = concat!("logmill/", env!("CARGO_PKG_VERSION"));

/// The broker's HTTP client. It has separate connection pools for requests with and without the
/// grant for private addresses, so that a request never reuses a connection that it is not allowed
/// to open.
pub(crate) struct Requests {
    public: Pool,
    private: Pool,
}

enum Pool {
    Direct(Client),
    Proxied(Box<ProxyClient>),
}

impl Pool {
    async fn execute(&self, request: Request, deadline: Instant) -> Result<Response, HttpError> {
        match self {
            Self::Direct(client) => {
                // `CONNECT_TIME_MAX` expires first if there is no connection.
                let sent = timeout_at(deadline, client.execute(request)).await;
                sent.map_err(|_| HttpError::TimedOut)?.map_err(to_http_error)
            }
            Self::Proxied(client) => client.execute(request, deadline).await,
        }
    }
}

impl Requests {
    /// Creates the client. With a `proxy`, all requests go through that, and none is sent directly.
    pub(crate) fn new(proxy: Option<&Proxy>) -> Self {
        // Fails if a provider is already installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let pool = |allow_private| match proxy {
            Some(proxy) => Pool::Proxied(Box::new(ProxyClient::new(proxy, allow_private))),
            None => Pool::Direct(client(allow_private)),
        };
        Self { public: pool(false), private: pool(true) }
    }

    /// Sends a request, and reads its response up to the request's size limit.
    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let HttpRequest { method, url, mut headers, body, allow_private, .. } = request;
        let HttpRequest { time_max, response_bytes_max, large_bodies, .. } = request;
        if !allow_private && let Some(address) = address::from_url(&url) {
            address::check(address).map_err(|error| HttpError::Unreachable(error.to_string()))?;
        }

        // The library omits the length of an empty body, and many servers then respond with 411.
        if body.is_empty() && method != Method::GET && method != Method::HEAD {
            headers.insert(CONTENT_LENGTH, 0.into());
        }

        let pool = if allow_private { &self.private } else { &self.public };
        let deadline = Instant::now() + time_max;
        let mut outgoing = Request::new(method, url);
        *outgoing.headers_mut() = headers;
        *outgoing.body_mut() = Some(body.into());
        let upstream = pool.execute(outgoing, deadline).await?;

        // A growing body is copied several times, which must not delay other connections.
        let is_large = Arc::new(AtomicBool::new(false));
        let reading =
            read(upstream, deadline, response_bytes_max, large_bodies, Arc::clone(&is_large));
        let reading = offload_while(move || is_large.load(Relaxed), Box::pin(reading));
        reading.await.map_err(|canceled| HttpError::Failed(canceled.to_string()))
    }
}

/// Reads a response with up to `bytes_max` bytes of its body. Sets `is_large` once the body
/// exceeds [`BODY_INLINE_BYTES_MAX`].
async fn read(
    mut upstream: Response,
    mut deadline: Instant,
    bytes_max: usize,
    large_bodies: Option<Arc<Semaphore>>,
    is_large: Arc<AtomicBool>,
) -> HttpResponse {
    let mut response = HttpResponse {
        status: upstream.status().as_u16(),
        headers: std::mem::take(upstream.headers_mut()),
        ..HttpResponse::default()
    };

    let mut body = Vec::new();
    let mut permit = None;
    // The rest of a longer body is not read. A body that is cut off or times out is not an
    // error, because the status has arrived.
    response.cut = loop {
        if body.len() > bytes_max {
            break Some(BodyCut::TooLarge);
        }
        if let Some(large_bodies) = &large_bodies
            && body.len() > HttpRequest::SMALL_BODY_BYTES
            && permit.is_none()
        {
            // The wait for a permit does not count against the request's time limit.
            let began = Instant::now();
            permit = Some(large_bodies.acquire().await);
            deadline += began.elapsed();
        }
        is_large.store(body.len() > BODY_INLINE_BYTES_MAX, Relaxed);
        match timeout_at(deadline, upstream.chunk()).await {
            Ok(Ok(Some(chunk))) => body.extend_from_slice(&chunk),
            Ok(Ok(None)) => break None,
            Ok(Err(_)) => break Some(BodyCut::Incomplete),
            Err(_) => break Some(BodyCut::TimedOut),
        }
    };

    body.truncate(bytes_max);
    response.body = body.into();
    response
}

impl HttpClient for Requests {
    fn send(
        &self,
        request: HttpRequest,
    ) -> std::pin::Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + '_>> {
        Box::pin(self.exchange(request))
    }

    fn check(&self, url: &reqwest::Url, allow_private: bool) -> Result<(), BoxError> {
        let address = match url.host_str() {
            // Other names are resolved for each request.
            Some("localhost") => Some(Ipv4Addr::LOCALHOST.into()),
            _ => address::from_url(url),
        };
        match address {
            Some(address) if !allow_private => Ok(address::check(address)?),
            _ => Ok(()),
        }
    }

    fn read_secret(&self, source: &str) -> Result<Secret, BoxError> {
        let value = match source.split_once(':') {
            Some(("env", name)) => std::env::var(name).map_err(|_| {
                format!("the broker has no variable {name} in its environment; set it and restart the broker")
            })?,
            Some(("file", path)) => private_file::read_provided(Path::new(path))?
                .ok_or_else(|| format!("file {path} does not exist on the broker host; create it"))?,
            _ => Err(format!("invalid source {source}; use env:VARIABLE or file:PATH"))?,
        };
        Ok(Secret::new(value.trim_end_matches(['\r', '\n']).to_owned()))
    }
}

fn client(allow_private: bool) -> Client {
    let builder = || -> ClientBuilder {
        Client::builder()
            .user_agent(AGENT)
            .redirect(Policy::none())
            .no_proxy()
            .http1_only()
            .referer(false)
            .connect_timeout(CONNECT_TIME_MAX)
            .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
            .pool_idle_timeout(IDLE_CONNECTION_TIME)
            .dns_resolver(Arc::new(Resolver { allow_private }))
    };
    builder().build().unwrap_or_else(|error| {
        warn_no_certificates(&error);
        let client = builder().tls_certs_only([]).build();
        client.expect("building a client without certificates cannot fail")
    })
}

fn warn_no_certificates(error: &dyn Error) {
    tracing::warn!(%error, "no root certificates found, so HTTPS requests will fail; install ca-certificates and restart the broker");
}

/// Converts the error of a request, omitting the URL, which may be a secret.
fn to_http_error(error: reqwest::Error) -> HttpError {
    // This comes first, since a connect timeout also counts as a timeout.
    if error.is_connect() {
        return no_connection(&error.without_url());
    }
    if error.is_timeout() {
        return HttpError::TimedOut;
    }
    no_response(&error.without_url())
}

fn no_connection(error: &dyn Error) -> HttpError {
    HttpError::Unreachable(with_causes("no response".to_owned(), error))
}

fn no_response(error: &dyn Error) -> HttpError {
    HttpError::Failed(with_causes("no response".to_owned(), error))
}

/// Appends the messages of an error's causes to `text`, except those that it already contains.
fn with_causes(mut text: String, error: &dyn Error) -> String {
    let mut cause = error.source();
    while let Some(error) = cause {
        let message = error.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        cause = error.source();
    }
    text
}

/// A DNS resolver that omits private addresses, unless they are allowed.
struct Resolver {
    allow_private: bool,
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let allow_private = self.allow_private;
        Box::pin(async move {
            let allowed = resolve(name.as_str(), allow_private).await?;
            Ok(Box::new(allowed.into_iter()) as Addrs)
        })
    }
}

/// Resolves a host to the addresses that a request may reach, each with port 0. Fails if the host
/// has only addresses that are denied.
async fn resolve(host: &str, allow_private: bool) -> Result<Vec<SocketAddr>, BoxError> {
    let found = tokio::net::lookup_host((host, 0)).await?;
    let mut allowed = Vec::new();
    let mut denied = None;
    for address in found {
        match address::check(address.ip()) {
            Err(reason) if !allow_private => denied = Some(reason),
            _ => allowed.push(address),
        }
    }
    match denied {
        Some(reason) if allowed.is_empty() => Err(reason.into()),
        _ => Ok(allowed),
    }
}

#[cfg(test)]
mod tests;
