//! The rows of the HTTP API.

use logmill_engine::clock;
use logmill_tests::{Connector, HttpResponse, http};
use serde_json::Value;

use super::Access::{Authenticated, Monitor, Public};
use super::fixture::Principal;
use super::{Outcome, Row, Statuses};

pub(super) fn rows() -> Vec<Row> {
    let post = "POST /topics/acme.in/records";
    let delayed = format!("{post}?header=deliver-at={}", clock::now().plus_ms(3_600_000).0);
    vec![
        row("GET /topics/acme.in/records", "", "fetch").shows("acme-payload"),
        row(post, "new none", "produce"),
        row(&delayed, "new none", "schedule.create").denied_as("produce"),
        row("POST /queues/acme.jobs/receive?lease=1h", "", "queue.poll")
            .denied_as("queue.open")
            .shows("acme-payload"),
        settle("ack"),
        settle("retry"),
        settle("reject"),
        settle("extend"),
        settle("release"),
        row("GET /modules/acme.worker/state?processed=acme.in/0@0", "", "state.read"),
        // A missing key is no error of the operation.
        row("GET /modules/acme.worker/state/k", "", "state.read")
            .statuses(|statuses| statuses.allowed = "404 unknown key"),
        // This request is not for a WebSocket, which is checked after its token.
        row("GET /tunnel", "", "")
            .access(Authenticated)
            .statuses(|statuses| statuses.allowed = "426 bad request"),
        row("GET /healthz", "", "").access(Public),
        row("GET /openapi.json", "", "").access(Public),
        row("GET /readyz", "", "").access(Public),
        row("GET /metrics", "", "").access(Monitor).denied_as("metrics").shows("globex.worker"),
    ]
}

/// An action on a lease that the queue never issued.
fn settle(action: &str) -> Row {
    row(&format!("POST /queues/acme.jobs/leases/{}/{action}", "A".repeat(75)), "", "queue.poll")
        .denied_as("queue.open")
        .statuses(|statuses| statuses.allowed = "409 lease lost")
}

fn row(line: &str, body: &str, operation: &str) -> Row {
    let statuses = Statuses {
        allowed: "200",
        foreign: "403 forbidden",
        revoked: "401 unauthenticated",
        anonymous: "401 unauthenticated",
    };
    Request::new(line, body, Authorization::Bearer).into_row(operation, statuses)
}

/// The way in which a request carries its token.
pub(super) enum Authorization {
    Bearer,
    Cookie,
    /// The form field `token`.
    Form,
}

pub(super) struct Request {
    /// The method and the path.
    pub(super) line: String,
    pub(super) body: String,
    pub(super) headers: Vec<(&'static str, &'static str)>,
    authorization: Authorization,
}

impl Request {
    pub(super) fn new(line: &str, body: &str, authorization: Authorization) -> Self {
        Self { line: line.to_owned(), body: body.to_owned(), headers: Vec::new(), authorization }
    }

    pub(super) fn into_row(self, operation: &str, statuses: Statuses) -> Row {
        Row::new(format!("HTTP {}", self.line), super::Request::Http(self), operation, statuses)
    }

    pub(super) async fn send(&self, broker: &Connector, principal: &Principal) -> Outcome {
        let bearer = format!("Bearer {}", principal.token());
        let mut headers = self.headers.clone();
        let mut body = self.body.clone();
        match self.authorization {
            // The form requires a value, so the anonymous principal guesses one.
            Authorization::Form if principal.credentials.is_none() => body += "token=guess",
            Authorization::Form => body += &format!("token={}", principal.token()),
            _ if principal.credentials.is_none() => {}
            Authorization::Bearer => headers.push(("authorization", &bearer)),
            Authorization::Cookie => headers.push(("cookie", &principal.cookie)),
        }
        http(broker, &self.line, &headers, body.as_bytes()).await.into()
    }
}

/// The status is followed by the error code, or by `sign-in` for a redirect to that page.
impl From<HttpResponse> for Outcome {
    fn from(response: HttpResponse) -> Self {
        let json: Value = serde_json::from_str(&response.body).unwrap_or_default();
        let code = json["code"].as_str().or_else(|| json["__type"].as_str()?.rsplit('#').next());
        let code =
            code.or_else(|| response.head.contains("location: /sign-in").then_some("sign-in"));
        let status = response.status;
        Self {
            status: code.map_or_else(|| status.to_string(), |code| format!("{status} {code}")),
            text: format!("{}\n{}", response.body, response.head),
        }
    }
}
