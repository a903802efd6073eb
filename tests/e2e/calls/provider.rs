//! A payment provider whose ledger shows how often each order was charged.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_tests::{Receiver, Reply};
use parking_lot::Mutex;

/// Charges each request whose key it does not know. Like Stripe, it answers a known key with a
/// changed body with 400. It declines an amount of 0.
pub(super) struct Provider {
    pub(super) receiver: Receiver,
    books: Arc<Mutex<Books>>,
}

#[derive(Default)]
struct Books {
    /// The body of each charge.
    charges: Vec<String>,
    /// The body of the first request with each key.
    keys: HashMap<String, String>,
    /// Replaces the response to a request that has been processed.
    failure: Option<Reply>,
    /// The only value of `x-token` that is accepted, and the status for any other.
    token: Option<(&'static str, u16)>,
}

impl Provider {
    /// Starts a provider that reads keys from this header.
    pub(super) async fn start(header: &'static str) -> Self {
        let books = Arc::<Mutex<Books>>::default();
        let shared = Arc::clone(&books);
        let receiver = Receiver::start(move |request, _| {
            let books = &mut *shared.lock();
            if let Some((token, status)) = books.token
                && request.headers["x-token"] != token
            {
                return Reply::status(status);
            }
            let (body, key) = (&request.body, request.headers.get(header));
            let amount = body.split(' ').nth(1).unwrap();
            match key.and_then(|key| books.keys.get(key)) {
                Some(first) if first != body => return Reply::status(400),
                Some(_) => {}
                None => {
                    books.keys.extend(key.map(|key| (key.clone(), body.clone())));
                    books.charges.extend((amount != "0").then(|| body.clone()));
                }
            }
            let status = if amount == "0" { 402 } else { 200 };
            books.failure.clone().unwrap_or_else(|| Reply::Status(status, "", amount.to_owned()))
        });
        Self { receiver: receiver.await, books }
    }

    pub(super) fn charges(&self) -> Vec<String> {
        self.books.lock().charges.clone()
    }

    /// From now on, processes each request and then reacts with `failure`, if there is one.
    pub(super) fn fail_with(&self, failure: Option<Reply>) {
        self.books.lock().failure = failure;
    }

    pub(super) fn forget_keys(&self) {
        self.books.lock().keys.clear();
    }

    /// From now on, rejects a request with `status` unless it has this token.
    pub(super) fn require_token(&self, token: &'static str, status: u16) {
        self.books.lock().token = Some((token, status));
    }
}
