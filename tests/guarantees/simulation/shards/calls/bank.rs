//! The receiver of the payer's calls. It books a charge once for each idempotency key, and fails at random.
//! It may forget keys, or ignore them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use logmill_engine::{BoxError, HttpClient, HttpError, HttpRequest, HttpResponse};
use logmill_log::TaskFuture;
use logmill_model::Secret;
use logmill_tests::{Rng, pause};

use crate::broker::clock::MockClock;

pub(super) const HOST: &str = "bank.example.com";

#[derive(Clone)]
pub(super) struct Bank(Arc<Mutex<Books>>);

pub(super) struct Books {
    rng: Rng,
    clock: MockClock,
    /// How long it remembers a key, in milliseconds.
    pub(super) memory_ms: u64,
    /// When each key that it remembers was first booked, and the number of that booking.
    keys: BTreeMap<String, (u64, u64)>,
    /// Whether tries fail at random.
    pub(super) is_failing: bool,
    /// The number of all tries so far.
    pub(super) tries: u64,
    /// The bodies of all tries that have reached it, by their idempotency key.
    pub(super) bodies: BTreeMap<String, Vec<String>>,
    /// The payment and the amount of each booked charge, by the number of its try.
    pub(super) booked: BTreeMap<u64, (u64, u64)>,
}

/// What becomes of one try.
#[derive(Clone, Copy)]
enum Fate {
    Responds,
    Refused,
    Unavailable,
    BooksAndFails,
    BooksAndTimesOut,
}

const FATES: [Fate; 8] = [
    Fate::Responds,
    Fate::Responds,
    Fate::Responds,
    Fate::Responds,
    Fate::Refused,
    Fate::Unavailable,
    Fate::BooksAndFails,
    Fate::BooksAndTimesOut,
];

/// Whether the bank declines all charges of a payment.
pub(super) fn declines(id: u64) -> bool {
    id % 7 == 3
}

impl Bank {
    pub(super) fn new(rng: Rng, clock: MockClock) -> Self {
        Self(Arc::new(Mutex::new(Books {
            rng,
            clock,
            memory_ms: u64::MAX,
            keys: BTreeMap::new(),
            is_failing: false,
            tries: 0,
            bodies: BTreeMap::new(),
            booked: BTreeMap::new(),
        })))
    }

    pub(super) fn books(&self) -> MutexGuard<'_, Books> {
        self.0.lock().unwrap()
    }
}

impl Books {
    /// Books a charge unless its key is known, and returns the response for that key.
    fn process(&mut self, idempotency_key: &str, body: &str) -> HttpResponse {
        let Some((id, amount)) = body.split_once(' ') else { return response(200, "a quote") };
        let (id, amount) = (id.parse().unwrap(), amount.parse().unwrap());
        if declines(id) {
            return response(402, "declined");
        }
        let now_ms = self.clock.now_ms();
        self.keys.retain(|_, (since_ms, _)| now_ms - *since_ms < self.memory_ms);
        let (_, number) =
            self.keys.entry(idempotency_key.to_owned()).or_insert((now_ms, self.tries));
        let (_, amount) = self.booked.entry(*number).or_insert((id, amount));
        response(200, &amount.to_string())
    }
}

fn response(status: u16, body: &str) -> HttpResponse {
    HttpResponse { status, body: body.to_owned().into(), ..HttpResponse::default() }
}

impl HttpClient for Bank {
    fn send(&self, request: HttpRequest) -> TaskFuture<'_, Result<HttpResponse, HttpError>> {
        let body = String::from_utf8_lossy(&request.body).into_owned();
        let key = request.headers["idempotency-key"].to_str().unwrap();

        let mut books = self.books();
        books.tries += 1;
        let index = if books.is_failing { books.rng.between(0, 7) } else { 0 };
        let fate = FATES[index as usize];
        if !matches!(fate, Fate::Refused) {
            books.bodies.entry(key.to_owned()).or_default().push(body.clone());
        }
        let result = match fate {
            Fate::Responds => Ok(books.process(key, &body)),
            Fate::Refused => Err(HttpError::Unreachable("connection refused".to_owned())),
            Fate::Unavailable => Ok(response(503, "")),
            Fate::BooksAndFails => {
                books.process(key, &body);
                Ok(response(500, ""))
            }
            Fate::BooksAndTimesOut => {
                books.process(key, &body);
                Err(HttpError::TimedOut)
            }
        };

        // Gives crashes and deploys a chance to meet the try in flight.
        let delay = Duration::from_millis(books.rng.between(0, 400));
        Box::pin(async move {
            pause(delay).await;
            result
        })
    }

    fn check(&self, _: &url::Url, _: bool) -> Result<(), BoxError> {
        Ok(())
    }

    fn read_secret(&self, source: &str) -> Result<Secret, BoxError> {
        Err(format!("{source} is missing").into())
    }
}
