//! Tests the headers of outgoing webhooks, and where their secrets may be sent.

use logmill_model::{Right, Rights};
use logmill_wire::ErrorCode::{DeploymentRejected, Forbidden};
use logmill_wire::ImpactKind::ReplacesSecret;
use serde_json::{Value, json};

use super::fixture::Fixture;
use super::requests::{Request, request, rollback, webhook};

const OTHER_URL: &str = "https://other.example/";

fn alter() -> Request {
    request("webhook_alter", "w")
}

/// A list of headers that sets the secret header `x-key`.
fn secret_header(value: &str) -> Value {
    json!([{"name": "x-key", "value": value, "secret": true}])
}

fn webhook_with_secret() -> Request {
    webhook("w").on("in").with("headers", secret_header("hunter2"))
}

#[test]
fn invalid_headers_are_rejected() {
    let create = |headers: &[(&str, &str)]| {
        let headers = headers.iter().map(|(name, value)| json!({"name": name, "value": value}));
        webhook("w").on("in").with("headers", Value::from_iter(headers))
    };
    Fixture::new(&[]).assert_rejected(
        DeploymentRejected,
        &[
            (create(&[("host", "a")]), "header host is set by the broker"),
            (create(&[("Webhook-Id", "a")]), "header webhook-id is set by the broker"),
            (create(&[("a/b", "c")]), "bad header name"),
            (create(&[("a", "1"), ("A", "2")]), "header a is specified twice"),
            (create(&[("a", "1\r\nb: 2")]), "without control characters"),
            (create(&[("a", "1"); 33]), "at most 32 headers, got 33"),
        ],
    );
}

#[test]
fn a_secret_header_is_bound_to_the_origin_of_the_url() {
    let fixture = Fixture::new(&[webhook_with_secret()]);
    fixture.assert_accepted(&[alter().with("url", "https://example.com/v2")]);
    for url in [OTHER_URL, "http://example.com/", "https://example.com:8443/"] {
        let inheriting = alter().with("url", url);
        fixture.assert_rejected(DeploymentRejected, &[(inheriting, "(x-key) are bound to")]);

        let redefined = webhook_with_secret().with("url", url);
        fixture.assert_impact(ReplacesSecret, &[(redefined, "another scheme, host or port")]);
    }
}

#[test]
fn only_an_administrator_gives_a_url_a_secret_or_private_access() {
    let mut fixture = Fixture::new(&[webhook_with_secret().with("allow_private", true)]);
    fixture.authenticate(Rights::new([Right::Deploy], "*".parse().unwrap()));
    let moved = |headers| alter().with("url", OTHER_URL).with("headers", headers);
    let removal = || json!([{"name": "x-key"}]);
    fixture.assert_impact(ReplacesSecret, &[(moved(removal()), "remove secret headers")]);
    fixture.assert_rejected(
        Forbidden,
        &[
            (moved(secret_header("hunter2")), "lacks the admin right"),
            (moved(removal()).with("allow_private", true), "lacks the admin right"),
            (alter().with("url", "https://example.com/other"), "lacks the admin right"),
        ],
    );
}

#[test]
fn removing_or_restoring_a_secret_needs_confirmation() {
    let mut fixture = Fixture::new(&[
        webhook("w").on("in"),
        alter().with("headers", secret_header("first")),
        alter().with("headers", secret_header("second")),
        alter().with("headers", json!([{"name": "x-tenant", "value": "eu"}])),
    ]);
    let restored = "set secret headers of w (x-key) to their values in version 2";
    fixture.assert_accepted(&[rollback("w")]);
    fixture.assert_impact(
        ReplacesSecret,
        &[
            (webhook("w").on("in"), "remove secret headers of w (x-key)"),
            (rollback("w").with("to", 1), "remove secret headers of w (x-key)"),
            (rollback("w").with("to", 2), restored),
        ],
    );

    fixture.apply(&[request("webhook_rotate", "w")]);
    fixture.assert_impact(ReplacesSecret, &[(rollback("w"), "discard newer secrets")]);
}
