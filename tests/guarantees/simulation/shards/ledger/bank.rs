//! The receiver of the ledger's HTTP requests, with its own books.
//!
//! Like a real payment service, it remembers its answer to each idempotency key, and repeats that without booking again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use logmill_engine::{BoxError, HttpClient, HttpError, HttpRequest, HttpResponse};
use logmill_log::TaskFuture;
use logmill_model::Secret;

pub(super) const HOST: &str = "bank.example.com";

/// How the bank treats all requests for the time being.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Condition {
    /// It books a request to `/charges`, and answers any other with 404.
    #[default]
    Up,
    /// It refuses connections.
    Refusing,
    /// It answers with 503, and books nothing.
    Unavailable,
    /// It acts as if it were up, but its answers time out.
    Slow,
}

/// One try of a request, whatever its result.
#[derive(Debug)]
pub(super) struct Try {
    pub(super) idempotency_key: String,
    pub(super) body: String,
}

#[derive(Clone, Default)]
pub(super) struct Bank(Arc<Mutex<Books>>);

#[derive(Default)]
struct Books {
    condition: Condition,
    /// The tries that the model has not seen yet.
    tries: Vec<Try>,
    /// The status for each idempotency key.
    answers: BTreeMap<String, u16>,
    /// The bodies of the requests that were booked, and not reversed.
    booked: Vec<String>,
    /// The bodies of the requests of which a try got neither a refused connection nor a 404.
    possibly_arrived: BTreeSet<String>,
}

impl Bank {
    pub(super) fn set_condition(&self, condition: Condition) {
        self.0.lock().unwrap().condition = condition;
    }

    /// Returns the tries since the last call.
    pub(super) fn take_tries(&self) -> Vec<Try> {
        std::mem::take(&mut self.0.lock().unwrap().tries)
    }

    /// The sorted bodies of the booked requests.
    pub(super) fn booked(&self) -> Vec<String> {
        let mut booked = self.0.lock().unwrap().booked.clone();
        booked.sort();
        booked
    }

    /// Whether the results of a request's tries leave it possible, for its sender, that it was booked.
    pub(super) fn may_have_arrived(&self, body: &str) -> bool {
        self.0.lock().unwrap().possibly_arrived.contains(body)
    }

    /// Undoes the booking of a request, if there is one. An operator does that to reconcile a retracted request.
    pub(super) fn reverse(&self, body: &str) {
        let booked = &mut self.0.lock().unwrap().booked;
        if let Some(index) = booked.iter().position(|other| other == body) {
            booked.remove(index);
        }
    }
}

impl Books {
    /// Books a request unless its idempotency key is known, and returns the status for that key.
    fn process(&mut self, path: &str, idempotency_key: &str, body: &str) -> u16 {
        if let Some(status) = self.answers.get(idempotency_key) {
            return *status;
        }
        let status = if path == "/charges" { 200 } else { 404 };
        if status == 200 {
            self.booked.push(body.to_owned());
        }
        self.answers.insert(idempotency_key.to_owned(), status);
        status
    }
}

impl HttpClient for Bank {
    fn send(&self, request: HttpRequest) -> TaskFuture<'_, Result<HttpResponse, HttpError>> {
        let path = request.url.path();
        let body = String::from_utf8_lossy(&request.body).into_owned();
        let idempotency_key = request.headers["idempotency-key"].to_str().unwrap().to_owned();

        let mut books = self.0.lock().unwrap();
        let result = match books.condition {
            Condition::Up => Ok(books.process(path, &idempotency_key, &body)),
            Condition::Refusing => Err(HttpError::Unreachable("connection refused".to_owned())),
            Condition::Unavailable => Ok(503),
            Condition::Slow => {
                books.process(path, &idempotency_key, &body);
                Err(HttpError::TimedOut)
            }
        };
        if !matches!(result, Ok(404) | Err(HttpError::Unreachable(_))) {
            books.possibly_arrived.insert(body.clone());
        }
        books.tries.push(Try { idempotency_key, body });

        let response = result.map(|status| HttpResponse { status, ..HttpResponse::default() });
        Box::pin(std::future::ready(response))
    }

    fn check(&self, _: &url::Url, _: bool) -> Result<(), BoxError> {
        Ok(())
    }

    fn read_secret(&self, source: &str) -> Result<Secret, BoxError> {
        Err(format!("{source} is missing").into())
    }
}
