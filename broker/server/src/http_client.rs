//! Sends HTTP requests for the engine.
//!
//! **A request reaches a private address only with a grant.** The check applies to the resolved
//! address, since a name can resolve to any address, and to a different one each time.

mod address;

use std::error::Error as _;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use logmill_engine::{BoxError, HttpClient, HttpError, HttpRequest, HttpResponse};
use logmill_model::Secret;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder};
use tokio::time::{Instant, timeout_at};

use crate::limits::{CONNECT_TIME_MAX, IDLE_CONNECTION_TIME, IDLE_CONNECTIONS_MAX};
use crate::private_file;

/// Two connection pools, so a request never reuses a connection that it is not allowed to open.
pub(crate) struct Requests {
    public: Client,
    private: Client,
}

impl Requests {
    pub(crate) fn new() -> Self {
        // Fails if a provider is already installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        Self { public: client(false), private: client(true) }
    }

    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let HttpRequest { method, url, headers, body, allow_private, .. } = request;
        let HttpRequest { time_max, response_bytes_max, .. } = request;
        if !allow_private && let Some(address) = address::from_url(&url) {
            address::check(address).map_err(|error| HttpError::Failed(error.to_string()))?;
        }
        let client = if allow_private { &self.private } else { &self.public };
        let deadline = Instant::now() + time_max;
        let sent = client.request(method, url).headers(headers).body(body).send();
        let sent = timeout_at(deadline, sent).await.map_err(|_| HttpError::TimedOut)?;
        let mut upstream = sent.map_err(to_http_error)?;
        let mut response = HttpResponse {
            status: upstream.status().as_u16(),
            headers: std::mem::take(upstream.headers_mut()),
            ..HttpResponse::default()
        };
        let mut body = Vec::new();
        // The rest of a longer body is not read. A body that is cut off or times out is not an
        // error, because the status has arrived.
        while body.len() <= response_bytes_max {
            match timeout_at(deadline, upstream.chunk()).await {
                Ok(Ok(Some(chunk))) => body.extend_from_slice(&chunk),
                Ok(Ok(None)) => break,
                Ok(Err(_)) | Err(_) => {
                    response.is_truncated = true;
                    break;
                }
            }
        }
        response.is_truncated |= body.len() > response_bytes_max;
        body.truncate(response_bytes_max);
        response.body = body.into();
        Ok(response)
    }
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
            .user_agent(concat!("logmill/", env!("CARGO_PKG_VERSION")))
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
        tracing::warn!(%error, "no root certificates found, so HTTPS requests will fail; install ca-certificates and restart the broker");
        let client = builder().tls_certs_only([]).build();
        client.expect("building a client without certificates cannot fail")
    })
}

/// Converts a request error, omitting the URL, which may be a secret.
fn to_http_error(error: reqwest::Error) -> HttpError {
    if error.is_timeout() {
        return HttpError::TimedOut;
    }
    let error = error.without_url();
    let mut text = "no response".to_owned();
    let mut cause = error.source();
    while let Some(error) = cause {
        let message = error.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        cause = error.source();
    }
    HttpError::Failed(text)
}

/// Resolves names and filters out addresses that a request may not reach.
struct Resolver {
    allow_private: bool,
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let allow_private = self.allow_private;
        Box::pin(async move {
            let found = tokio::net::lookup_host((name.as_str(), 0)).await?;
            let mut allowed = Vec::new();
            let mut denied = None;
            for address in found {
                match address::check(address.ip()) {
                    Err(reason) if !allow_private => denied = Some(reason),
                    _ => allowed.push(address),
                }
            }
            match denied.filter(|_| allowed.is_empty()) {
                Some(reason) => Err(reason.into()),
                None => Ok(Box::new(allowed.into_iter()) as Addrs),
            }
        })
    }
}

#[cfg(test)]
mod tests;
