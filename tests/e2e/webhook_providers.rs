//! Incoming webhooks of Stripe, Svix, Shopify, Slack and GitLab, from the flag to the stored record.
//! `broker/protocols/http/src/signature/tests.rs` checks the signatures against the providers' own examples.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use logmill_engine::clock;
use logmill_tests::golden::hmac_sha256;
use logmill_tests::{Broker, CommandResult, HttpResponse, http};
use serde_json::{Value, json};

use crate::PROGRAM;

/// A secret that is valid for every scheme.
const SECRET: &str = "whsec_MDEyMzQ1Njc4OWFiY2RlZg==";
/// The key that Standard Webhooks derives from it.
const STANDARD_KEY: &[u8] = b"0123456789abcdef";

async fn set_secret(broker: &Broker, topic: &str, scheme: &str, secret: &str) -> CommandResult {
    let file = broker.data().write_secret("secret", secret);
    let flag = format!("{scheme}:file:{}", file.display());
    broker.logmill(&["topic", "alter", topic, "--webhook-secret", &flag]).await
}

/// Creates a topic that is named after its scheme.
async fn create_topic(broker: &Broker, scheme: &str) {
    broker.run(&format!("topic create {scheme}")).await.ok();
    set_secret(broker, scheme, scheme, SECRET).await.ok();
}

/// Posts a delivery as the provider does, to the topic that is named after it.
async fn deliver(broker: &Broker, scheme: &str, time: u64, body: &str) -> HttpResponse {
    deliver_with(broker, scheme, time, body, "", &[]).await
}

/// The same, with more parameters (`&NAME=VALUE`) and headers, which are not signed.
async fn deliver_with(
    broker: &Broker,
    scheme: &str,
    time: u64,
    body: &str,
    query: &str,
    unsigned: &[(&str, &str)],
) -> HttpResponse {
    let sign = |preamble: &str| hmac_sha256(SECRET.as_bytes(), &format!("{preamble}{body}"));
    let headers: Vec<(&str, String)> = match scheme {
        "stripe" => {
            let signature = sign(&format!("{time}."));
            vec![("stripe-signature", format!("t={time},v1=00,v1={signature:x}"))]
        }
        "svix" => {
            let signature = hmac_sha256(STANDARD_KEY, &format!("id-1.{time}.{body}"));
            vec![
                ("svix-id", "id-1".to_owned()),
                ("svix-timestamp", time.to_string()),
                ("svix-signature", format!("v1,AAAA v1,{}", BASE64_STANDARD.encode(signature))),
            ]
        }
        "shopify" => vec![
            ("x-shopify-hmac-sha256", BASE64_STANDARD.encode(sign(""))),
            ("x-shopify-webhook-id", "id-1".to_owned()),
            ("x-shopify-topic", "paid".to_owned()),
        ],
        "slack" => vec![
            ("x-slack-request-timestamp", time.to_string()),
            ("x-slack-signature", format!("v0={:x}", sign(&format!("v0:{time}:")))),
        ],
        "gitlab" => vec![
            ("x-gitlab-token", SECRET.to_owned()),
            ("x-gitlab-event", "paid".to_owned()),
            ("idempotency-key", "id-1".to_owned()),
        ],
        _ => panic!("unknown scheme {scheme}"),
    };
    let headers = headers.iter().map(|(name, value)| (*name, value.as_str()));
    let headers: Vec<_> = headers.chain(unsigned.iter().copied()).collect();
    let request = format!("POST /topics/{scheme}/records?key-from=/team{query}");
    http(broker, &request, &headers, body.as_bytes()).await
}

#[tokio::test]
async fn anonymous_access_does_not_replace_a_signature() {
    let broker = Broker::start(PROGRAM).await;
    create_topic(&broker, "stripe").await;
    broker.create_topic("open", 1).await;
    let post = "POST /topics/stripe/records";
    // A client that may not produce does not learn that the topic has a secret.
    http(&broker, post, &[], b"{}").await.rejected(401, "requires a token");

    broker.run("token create anonymous --allow produce --topic *").await.ok();
    http(&broker, post, &[], b"{}").await.rejected(401, "missing signature");
    assert_eq!(http(&broker, post, &[("authorization", "Bearer ")], b"{}").await.status, 401);
    assert!(stored(&broker, "stripe").await.is_empty());

    assert_eq!(http(&broker, "POST /topics/open/records", &[], b"{}").await.status, 200);
    assert_eq!(
        deliver(&broker, "stripe", now_seconds(), r#"{"id":"1","type":"t","team":"a"}"#)
            .await
            .status,
        200
    );
    let bearer = format!("Bearer {}", broker.token());
    assert_eq!(http(&broker, post, &[("authorization", &bearer)], b"{}").await.status, 200);
    broker.run("produce stripe v").await.ok();
    assert_eq!(stored(&broker, "stripe").await.len(), 3);
}

fn now_seconds() -> u64 {
    clock::now().0 / 1000
}

async fn stored(broker: &Broker, topic: &str) -> Vec<Value> {
    broker.run(&format!("consume {topic} -o json")).await.ok().json()
}

#[tokio::test]
async fn a_retried_delivery_is_stored_once_without_its_credentials() {
    let broker = Broker::start(PROGRAM).await;
    let body = r#"{"event_id":"id-1","id":"id-1","team":"a","type":"paid"}"#;
    for scheme in ["stripe", "svix", "shopify", "slack", "gitlab"] {
        create_topic(&broker, scheme).await;
        // A retry has a new timestamp, and so a new signature.
        for time in [now_seconds() - 60, now_seconds()] {
            let response = deliver(&broker, scheme, time, body).await;
            assert_eq!(response.status, 200, "{scheme}: {response:?}");
        }
        let records = stored(&broker, scheme).await;
        assert_eq!(records.len(), 1, "{scheme}");
        assert_eq!((&records[0]["key"], &records[0]["value"]), (&json!("a"), &json!(body)));
        let headers = json!([["event", "paid"], ["idempotency-key", "id-1"]]);
        assert_eq!(records[0]["headers"], headers, "{scheme}");
    }
}

#[tokio::test]
async fn stale_deliveries_and_those_of_another_scheme_are_denied() {
    let broker = Broker::start(PROGRAM).await;
    create_topic(&broker, "stripe").await;
    deliver(&broker, "stripe", now_seconds() - 400, "{}").await.rejected(401, "5 minutes");
    let token = [("x-gitlab-token", SECRET)];
    let response = http(&broker, "POST /topics/stripe/records", &token, b"{}").await;
    response.rejected(401, "missing header stripe-signature");
    assert!(stored(&broker, "stripe").await.is_empty());
}

#[tokio::test]
async fn slack_handshakes_get_a_response_and_are_not_stored() {
    let broker = Broker::start(PROGRAM).await;
    create_topic(&broker, "slack").await;
    let challenge = r#"{"token":"legacy","challenge":"3eZbrw1aB","type":"url_verification"}"#;
    for (body, expected) in [(challenge, "3eZbrw1aB"), ("ssl_check=1&token=legacy", "")] {
        let response = deliver(&broker, "slack", now_seconds(), body).await;
        assert_eq!((response.status, response.body.as_str()), (200, expected));
    }
    deliver(&broker, "slack", 1, challenge).await.rejected(401, "5 minutes");
    assert!(stored(&broker, "slack").await.is_empty());
}

#[tokio::test]
async fn slack_requests_are_stored_as_json_and_get_an_empty_response() {
    let broker = Broker::start(PROGRAM).await;
    create_topic(&broker, "slack").await;
    for body in [
        r#"{"token":"legacy","team":"a","type":"event_callback","event":{"type":"app_mention"}}"#,
        "token=legacy&team=a&command=%2Fdeploy&text=to+production",
        "payload=%7B%22token%22:%22legacy%22,%22team%22:%22a%22,%22type%22:%22shortcut%22%7D",
    ] {
        let response = deliver(&broker, "slack", now_seconds(), body).await;
        assert_eq!((response.status, response.body.as_str()), (200, ""));
    }
    deliver(&broker, "slack", now_seconds(), "payload=x").await.rejected(400, "JSON object");
    let expected = [
        ("app_mention", r#"{"event":{"type":"app_mention"},"team":"a","type":"event_callback"}"#),
        ("/deploy", r#"{"command":"/deploy","team":"a","text":"to production"}"#),
        ("shortcut", r#"{"team":"a","type":"shortcut"}"#),
    ];
    let records = stored(&broker, "slack").await;
    assert_eq!(records.len(), expected.len());
    for (record, (event, value)) in records.iter().zip(expected) {
        assert_eq!(record["headers"], json!([["event", event]]));
        assert_eq!((&record["key"], &record["value"]), (&json!("a"), &json!(value)));
    }
}

#[tokio::test]
async fn a_delivery_cannot_expire_or_delay_its_record() {
    let broker = Broker::start(PROGRAM).await;
    create_topic(&broker, "stripe").await;
    let (time, body) = (now_seconds(), r#"{"id":"id-1"}"#);
    for (name, value) in [("ttl", "1"), ("deliver-at", "4102444800000")] {
        let expected = format!("must not set {name}");
        let response = deliver_with(&broker, "stripe", time, body, "", &[(name, value)]).await;
        response.rejected(400, &expected);
        let query = format!("&header={name}={value}");
        deliver_with(&broker, "stripe", time, body, &query, &[]).await.rejected(400, &expected);
    }
    let response = deliver(&broker, "stripe", time, body).await;
    assert_eq!(response.json::<Value>(200)[0]["duplicate"], false);
}

#[tokio::test]
async fn only_the_signed_id_can_be_the_idempotency_key() {
    let broker = Broker::start(PROGRAM).await;
    let (time, expected) = (now_seconds(), "the provider's signed ID");
    for scheme in ["stripe", "svix"] {
        create_topic(&broker, scheme).await;
        for body in [r#"{"id":"id-1"}"#, "{}"] {
            let key = [("idempotency-key", "id-2")];
            deliver_with(&broker, scheme, time, body, "", &key).await.rejected(400, expected);
            let query = "&header=Idempotency-Key=id-2";
            deliver_with(&broker, scheme, time, body, query, &[]).await.rejected(400, expected);
        }
    }
    let same = [("idempotency-key", "id-1")];
    assert_eq!(deliver_with(&broker, "svix", time, "{}", "", &same).await.status, 200);
}

#[tokio::test]
async fn the_url_cannot_set_a_header_of_the_provider() {
    let broker = Broker::start(PROGRAM).await;
    let (time, body) = (now_seconds(), r#"{"id":"id-1","type":"paid"}"#);
    for (scheme, name) in [
        ("stripe", "event"),
        ("svix", "Event"),
        ("slack", "ce_type"),
        // These deliveries have no value for the header.
        ("shopify", "shop-domain"),
        ("gitlab", "instance"),
    ] {
        create_topic(&broker, scheme).await;
        let query = format!("&header={name}=refunded");
        let response = deliver_with(&broker, scheme, time, body, &query, &[]).await;
        response.rejected(400, &format!("must not set {name}"));
    }
    let response = deliver_with(&broker, "stripe", time, body, "&header=source=x", &[]).await;
    assert_eq!(response.status, 200, "{response:?}");
    let headers = json!([["event", "paid"], ["source", "x"], ["idempotency-key", "id-1"]]);
    assert_eq!(stored(&broker, "stripe").await[0]["headers"], headers);
}

#[tokio::test]
async fn a_delivery_cannot_become_a_list_a_tombstone_or_an_unsigned_event() {
    let broker = Broker::start(PROGRAM).await;
    create_topic(&broker, "stripe").await;
    let time = now_seconds();
    let event = [("ce-specversion", "1.0"), ("ce-id", "1"), ("ce-source", "s"), ("ce-type", "t")];
    for (body, query, headers, expected) in [
        ("{}", "", &event[..], "CloudEvents attributes"),
        (r#"{"id":"id-1"}"#, "", &event[..], "CloudEvents attributes"),
        (r#"{"value":"1"}"#, "", &[("content-type", "application/x-ndjson")][..], "type of a list"),
        ("", "&tombstone", &[][..], "must not set tombstone"),
    ] {
        deliver_with(&broker, "stripe", time, body, query, headers).await.rejected(400, expected);
    }
    assert!(stored(&broker, "stripe").await.is_empty());
}

#[tokio::test]
async fn status_reports_secrets_that_cannot_be_decrypted_until_they_are_replaced() {
    let broker = Broker::start(PROGRAM).await;
    create_topic(&broker, "stripe").await;
    broker.run("token create app --allow produce --topic * --aws").await.ok();
    let data = broker.kill().await;
    std::fs::remove_file(data.path().join("server/secrets.key")).unwrap();
    let broker = Broker::start_on(PROGRAM, &data).await;
    let (topic, token) = ("webhook secret of topic stripe", "access key of token app");
    let shown = broker.run("status").await.ok().stdout;
    assert!(shown.contains(topic) && shown.contains(token), "{shown}");
    let monitor = broker.with_token("monitor", "--allow consume").await;
    let shown = monitor.run("status").await.ok().stdout;
    assert!(shown.contains(topic) && !shown.contains(token), "{shown}");

    let file = data.path().join("secret");
    let alter = format!("topic alter stripe --webhook-secret stripe:file:{} --yes", file.display());
    broker.run(&alter).await.ok();
    broker.run("token create app --allow produce --topic * --aws --replace").await.ok();
    let shown = broker.run("status").await.ok().stdout;
    assert!(!shown.contains("cannot decrypt"), "{shown}");
}
