//! Performs the action of a form once, however often the browser submits it.
//!
//! A double click or a reload sends the same form again. Each rendered form has an ID of its own,
//! which tells such a repetition from a user who enters the same values again.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::{FromRequest as _, Request, State};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use logmill_console::Broker;
use logmill_task::spawn_expendable;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::limits::SUBMITTED_FORMS_MAX;

/// The headers of the redirect with which an action has succeeded, or `None` until it has. The lock
/// is held while the action runs.
type Outcome = Arc<tokio::sync::Mutex<Option<HeaderMap>>>;

/// The forms that were submitted most recently.
pub(super) struct Submissions {
    hasher: RandomState,
    /// The outcomes, by a hash of the user, the path and all fields.
    outcomes: Mutex<LruCache<u64, Outcome>>,
}

impl Submissions {
    pub(super) fn new() -> Arc<Self> {
        let outcomes = Mutex::new(LruCache::new(SUBMITTED_FORMS_MAX));
        Arc::new(Self { hasher: RandomState::new(), outcomes })
    }

    /// Runs the `action` of a form, unless an equal submission has succeeded. Returns the response
    /// of that one then, and waits for it if it is still running.
    async fn perform(
        &self,
        user: &str,
        path: &str,
        form: &[u8],
        action: impl Future<Output = Response> + Send + 'static,
    ) -> Response {
        let key = self.hasher.hash_one((user, path, form));
        let outcome = Arc::clone(self.outcomes.lock().get_or_insert(key, Outcome::default));
        let mut outcome = outcome.lock_owned().await;
        if let Some(headers) = outcome.clone() {
            return (StatusCode::SEE_OTHER, headers).into_response();
        }

        // With the second click, the browser drops the first request. Its action must still end,
        // or else nobody would know whether it has taken effect.
        let (sender, response) = oneshot::channel();
        spawn_expendable("console action", async move {
            let response = action.await;
            if response.status() == StatusCode::SEE_OTHER {
                *outcome = Some(response.headers().clone());
            }
            // An error means that the browser has left.
            let _ = sender.send(response);
        });
        response.await.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
    }
}

/// Middleware that performs each form with an ID once. It must follow the authentication.
pub(super) async fn perform_once(
    State(submissions): State<Arc<Submissions>>,
    Extension(broker): Extension<Arc<dyn Broker>>,
    request: Request,
    next: Next,
) -> Response {
    if request.method() != Method::POST {
        return next.run(request).await;
    }
    let (head, body) = request.into_parts();
    let form = match Bytes::from_request(Request::from_parts(head.clone(), body), &()).await {
        Ok(form) => form,
        Err(rejection) => return rejection.into_response(),
    };

    let path = head.uri.path().to_owned();
    let action = next.run(Request::from_parts(head, Body::from(form.clone())));
    if !logmill_console::has_form_id(&form) {
        return action.await;
    }
    submissions.perform(&broker.visitor().name, &path, &form, action).await
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn an_action_whose_request_was_dropped_is_not_repeated() {
        let submissions = Submissions::new();
        let runs = Arc::new(AtomicU32::new(0));
        let submit = |user: &'static str, form: &'static str, status: StatusCode| {
            let runs = Arc::clone(&runs);
            submissions.perform(user, "/topics/in", form.as_bytes(), async move {
                runs.fetch_add(1, Relaxed);
                tokio::task::yield_now().await;
                status.into_response()
            })
        };

        let (done, failed) = (StatusCode::SEE_OTHER, StatusCode::SERVICE_UNAVAILABLE);
        assert!(submit("ada", "once=1", done).now_or_never().is_none());
        for (user, form, status, expected_runs) in [
            ("ada", "once=1", done, 1),
            ("bob", "once=1", done, 2),
            ("ada", "once=1&value=b", done, 3),
            // A failed action can be tried again.
            ("ada", "once=2", failed, 4),
            ("ada", "once=2", done, 5),
        ] {
            assert_eq!(submit(user, form, status).await.status(), status);
            assert_eq!(runs.load(Relaxed), expected_runs, "{user} {form}");
        }
    }
}
