//! Sends HTTP requests for the engine.
//!
//! **A request reaches a private address only with a grant.** The check applies to the resolved
//! address, since a name can resolve to any address, and to a different one each time.

mod address;

use std::error::Error as _;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use logmill_engine::{HttpClient, HttpError, HttpRequest, HttpResponse};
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
        let HttpRequest { time_max, answer_bytes_max, .. } = request;
        if !allow_private && let Some(address) = address::of_url(&url) {
            address::check(address).map_err(HttpError::Failed)?;
        }
        let client = if allow_private { &self.private } else { &self.public };
        let until = Instant::now() + time_max;
        let sent = client.request(method, url).headers(headers).body(body).send();
        let sent = timeout_at(until, sent).await.map_err(|_| HttpError::TimedOut)?;
        let mut answer = sent.map_err(failed)?;
        let mut response = HttpResponse {
            status: answer.status().as_u16(),
            headers: std::mem::take(answer.headers_mut()),
            ..HttpResponse::default()
        };
        let mut body = Vec::new();
        // The rest of a longer body is not read. One that breaks off, or takes too long, changes nothing: the status has
        // arrived.
        while body.len() <= answer_bytes_max {
            match timeout_at(until, answer.chunk()).await {
                Ok(Ok(Some(chunk))) => body.extend_from_slice(&chunk),
                Ok(Ok(None)) => break,
                Ok(Err(_)) | Err(_) => {
                    response.is_cut = true;
                    break;
                }
            }
        }
        response.is_cut |= body.len() > answer_bytes_max;
        body.truncate(answer_bytes_max);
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

    fn check(&self, url: &reqwest::Url, allow_private: bool) -> Result<(), String> {
        let address = match url.host_str() {
            // Other names are resolved for each request.
            Some("localhost") => Some(Ipv4Addr::LOCALHOST.into()),
            _ => address::of_url(url),
        };
        match address {
            Some(address) if !allow_private => address::check(address),
            _ => Ok(()),
        }
    }

    fn read_secret(&self, source: &str) -> Result<Secret, String> {
        let value = match source.split_once(':') {
            Some(("env", name)) => std::env::var(name).map_err(|_| {
                format!("the broker has no variable {name}; set it, and restart it")
            })?,
            Some(("file", path)) => private_file::read_provided(Path::new(path))
                .map_err(|error| error.to_string())?
                .ok_or_else(|| format!("the broker's machine has no file {path}; create it"))?,
            _ => return Err(format!("bad source {source}; use env:VARIABLE or file:PATH")),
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
        tracing::warn!(%error, "this machine has no root certificates: no request over https will succeed; install ca-certificates, and restart the broker");
        let client = builder().tls_certs_only([]).build();
        client.expect("without certificates, nothing is left that can fail")
    })
}

/// Why there is no answer, without the URL, which may be a secret.
fn failed(error: reqwest::Error) -> HttpError {
    if error.is_timeout() {
        return HttpError::TimedOut;
    }
    let error = error.without_url();
    let mut text = "no answer".to_owned();
    let mut cause = error.source();
    while let Some(error) = cause {
        let what = error.to_string();
        if !text.contains(&what) {
            text = format!("{text}: {what}");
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
            let (mut allowed, mut refused) = (Vec::new(), None);
            for address in found {
                match address::check(address.ip()) {
                    Err(why) if !allow_private => refused = Some(why),
                    _ => allowed.push(address),
                }
            }
            match refused.filter(|_| allowed.is_empty()) {
                Some(why) => Err(why.into()),
                None => Ok(Box::new(allowed.into_iter()) as Addrs),
            }
        })
    }
}

#[cfg(test)]
mod tests;
