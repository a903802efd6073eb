//! The receiver of all HTTP requests. Each deployment sends to a host with its name.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use logmill_engine::{BoxError, HttpClient, HttpError, HttpRequest, HttpResponse};
use logmill_log::TaskFuture;
use logmill_model::Secret;

use crate::operation::Health;

/// The status of an exchange whose connection was refused. To the model, it is a failure like any 5xx.
const REFUSED: u16 = 599;

/// A request, and the status of its response.
#[derive(Debug, Clone)]
pub(crate) struct Exchange {
    pub(crate) deployment: String,
    pub(crate) idempotency_key: String,
    pub(crate) body: String,
    pub(crate) status: u16,
}

#[derive(Clone, Default)]
pub(crate) struct Receiver(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    health: Health,
    keys: BTreeSet<String>,
    exchanges: Vec<Exchange>,
}

pub(crate) fn host(deployment: &str) -> String {
    format!("{deployment}.example.com")
}

impl Receiver {
    pub(crate) fn set_health(&self, health: Health) {
        self.0.lock().unwrap().health = health;
    }

    /// The exchanges since the last call.
    pub(crate) fn take(&self) -> Vec<Exchange> {
        std::mem::take(&mut self.0.lock().unwrap().exchanges)
    }
}

impl HttpClient for Receiver {
    fn send(&self, request: HttpRequest) -> TaskFuture<'_, Result<HttpResponse, HttpError>> {
        let mut state = self.0.lock().unwrap();
        let body = String::from_utf8_lossy(&request.body).into_owned();
        let idempotency_key = request.headers["idempotency-key"].to_str().unwrap().to_owned();
        let is_first = state.keys.insert(idempotency_key.clone());
        let mut words = body.split(' ');
        let is_odd = words.next().is_some_and(|id| id.ends_with(['1', '3', '5', '7', '9']));
        let status = match (state.health, words.next()) {
            (Health::Down, _) => REFUSED,
            (Health::BadGateway, _) => 502,
            (Health::Scripted, Some("reject")) => 400,
            (Health::Scripted, Some("fail")) if is_odd => 502,
            (Health::Scripted, Some("fail")) => 500,
            (Health::Scripted, Some("flaky")) if is_first => 500,
            _ => 200,
        };
        let response = HttpResponse { status, ..Default::default() };
        let deployment = request.url.host_str().unwrap().split('.').next().unwrap().to_owned();
        state.exchanges.push(Exchange { deployment, idempotency_key, body, status });
        Box::pin(std::future::ready(match status {
            REFUSED => Err(HttpError::Unreachable("connection refused".to_owned())),
            _ => Ok(response),
        }))
    }

    fn check(&self, _: &url::Url, _: bool) -> Result<(), BoxError> {
        Ok(())
    }

    fn read_secret(&self, source: &str) -> Result<Secret, BoxError> {
        Err(format!("{source} is missing").into())
    }
}
