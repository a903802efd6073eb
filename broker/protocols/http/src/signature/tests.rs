//! Checks each provider against its published example, or a signature from its own library.

use serde_json::{Value, json};

use super::*;

/// A request, and the topic that receives it.
#[derive(Clone)]
struct Example {
    scheme: WebhookScheme,
    secret: &'static str,
    headers: Vec<(&'static str, String)>,
    body: String,
    /// The signed time in seconds, if the provider signs one.
    time: Option<u64>,
}

impl Example {
    fn new(scheme: WebhookScheme, secret: &'static str, body: &str, time: Option<u64>) -> Self {
        Self { scheme, secret, headers: Vec::new(), body: body.to_owned(), time }
    }

    fn with(self, name: &'static str, value: &str) -> Self {
        let mut example = self.without(name);
        example.headers.push((name, value.to_owned()));
        example
    }

    fn without(mut self, name: &str) -> Self {
        self.headers.retain(|(other, _)| *other != name);
        self
    }

    fn header_map(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in &self.headers {
            headers.insert(*name, value.parse().unwrap());
        }
        headers
    }

    fn receive_at(&self, now: Timestamp) -> Result<Delivery, InvalidDelivery> {
        let key = self.scheme.key(&Secret::new(self.secret)).unwrap();
        let headers = self.header_map();
        let body = Bytes::from(self.body.clone());
        verify(self.scheme, &key, &headers, &body, now)?.read(&headers, &body)
    }

    fn receive(&self) -> Result<Delivery, InvalidDelivery> {
        self.receive_at(Timestamp(self.time.unwrap_or_default() * 1000))
    }

    #[track_caller]
    fn assert_record(&self, id: &str, headers: &[(&'static str, &'static str)]) {
        let delivery = self.receive().unwrap();
        let headers: Vec<_> =
            headers.iter().map(|(name, value)| Header::new(*name, *value)).collect();
        assert_eq!(delivery.id.unwrap(), id);
        assert_eq!(delivery.headers, headers);
    }

    #[track_caller]
    fn assert_error(&self, expected: &str) {
        let error = self.receive().unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains(self.secret), "{error}");
    }
}

/// From <https://docs.github.com/webhooks/using-webhooks/validating-webhook-deliveries>.
fn github() -> Example {
    let signature = "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17";
    Example::new(WebhookScheme::GitHub, "It's a Secret to Everybody", "Hello, World!", None)
        .with("x-hub-signature-256", signature)
        .with("x-github-delivery", "d-1")
        .with("x-github-event", "push")
}

const STANDARD_SIGNATURE: &str = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";

/// From the tests of the Standard Webhooks libraries.
fn standard() -> Example {
    let secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    Example::new(WebhookScheme::Standard, secret, r#"{"test": 2432232314}"#, Some(1_614_265_330))
        .with("webhook-id", "msg_p5jXN8AQM9LWM0D4loKWxJek")
        .with("webhook-timestamp", "1614265330")
        .with("webhook-signature", STANDARD_SIGNATURE)
}

/// From <https://docs.svix.com/receiving/verifying-payloads/how-manual>.
fn svix() -> Example {
    let body = r#"{"event_type":"ping","data":{"success":true}}"#;
    Example::new(WebhookScheme::Svix, "whsec_plJ3nmyCDGBKInavdOK15jsl", body, Some(1_731_705_121))
        .with("svix-id", "msg_loFOjxBNrRLzqYUf")
        .with("svix-timestamp", "1731705121")
        .with("svix-signature", "v1,rAvfW3dJ/X/qxhsaXPOyyCGmRKsaKWcsNccKXlIktD0=")
}

/// From `WebhookSignature.generate_signature_header` of Stripe's Python library, `stripe` 17.2.0.
const STRIPE_SIGNATURE: &str = "130dc37d5a27b1b232a61e4f2ff00ed245f498112c11e8b747aff3d0fb754056";
/// The same, with the secret `whsec_previous`.
const STRIPE_PREVIOUS: &str = "48f69b974ccf926434333081d0513952f240f98d3b7781fb06978040ee1479b7";

fn stripe() -> Example {
    let body = r#"{"id":"evt_test_webhook","object":"event","type":"payment_intent.succeeded"}"#;
    Example::new(WebhookScheme::Stripe, "whsec_test_secret", body, Some(1_700_000_000))
        .with("stripe-signature", &format!("t=1700000000,v1={STRIPE_SIGNATURE}"))
}

/// `verify_webhook_req` of Shopify's Python library, `shopifyapp` 1.0.2, accepts it in both headers.
const SHOPIFY_SIGNATURE: &str = "LnwdZPLBbdjkBwPD/lDL1/rYEGby/GHPtL1aAH6Dxjc=";

fn shopify() -> Example {
    let body = r#"{"id":820982911946154508,"email":"jon@example.com"}"#;
    Example::new(WebhookScheme::Shopify, "shpss_test_secret", body, None)
        .with("x-shopify-hmac-sha256", SHOPIFY_SIGNATURE)
        .with("x-shopify-topic", "orders/create")
        .with("x-shopify-shop-domain", "example.myshopify.com")
        .with("x-shopify-webhook-id", "w-1")
        .with("x-shopify-event-id", "e-1")
}

/// From <https://docs.slack.dev/authentication/verifying-requests-from-slack>.
fn slack() -> Example {
    let body = "token=xyzz0WbapA4vBCDEFasx0q6G&team_id=T1DC2JH3J&team_domain=testteamnow\
        &channel_id=G8PSS9T3V&channel_name=foobar&user_id=U2CERLKJA&user_name=roadrunner\
        &command=%2Fwebhook-collect&text=&response_url=https%3A%2F%2Fhooks.slack.com%2Fcommands\
        %2FT1DC2JH3J%2F397700885554%2F96rGlfmibIGlgcZRskXaIFfN\
        &trigger_id=398738663015.47445629121.803a0bc887a14d10d2c447fce8b6703c";
    let signature = "v0=a2114d57b48eac39b9ad189dd8316235a7b4a8d21a10bd27519666489c69b503";
    let secret = "8f742231b10e8888abcd99yyyzzz85a5";
    Example::new(WebhookScheme::Slack, secret, body, Some(1_531_420_618))
        .with("content-type", "application/x-www-form-urlencoded")
        .with("x-slack-request-timestamp", "1531420618")
        .with("x-slack-signature", signature)
}

const GITLAB_ID: &str = "f5e5f430-f57b-4e6e-9fac-d9128cd7232f";
const GITLAB_HEADERS: [(&str, &str); 2] =
    [("event", "Push Hook"), ("instance", "https://gitlab.com")];

/// The headers in <https://docs.gitlab.com/user/project/integrations/webhooks/#delivery-headers>.
fn gitlab() -> Example {
    Example::new(WebhookScheme::GitLab, "s3cret-token", r#"{"object_kind":"push"}"#, None)
        .with("x-gitlab-token", "s3cret-token")
        .with("x-gitlab-instance", "https://gitlab.com")
        .with("x-gitlab-webhook-uuid", "02affd2d-2cba-4033-917d-ec22d5dc4b38")
        .with("x-gitlab-event", "Push Hook")
        .with("x-gitlab-event-uuid", "13792a34-cac6-4fda-95a8-c58e00a3954e")
        .with("idempotency-key", GITLAB_ID)
}

/// The signing token in <https://gitlab.com/gitlab-org/gitlab/-/merge_requests/231325>. The
/// signature is from `standardwebhooks` 1.4.2, the Python library of the standard that it follows.
fn gitlab_signed() -> Example {
    let secret = "whsec_dGVzdHRlc3R0ZXN0dGVzdHRlc3R0ZXN0dGVzdHRlc3Q=";
    Example { secret, time: Some(1_700_000_000), ..gitlab() }
        .with("webhook-id", GITLAB_ID)
        .with("webhook-timestamp", "1700000000")
        .with("webhook-signature", "v1,68n7sQVzNQF7jew9KS2HTT9NVpOYy2A5oNqzWGa8QlM=")
}

fn signed_examples() -> [Example; 7] {
    [github(), standard(), svix(), stripe(), shopify(), slack(), gitlab_signed()]
}

#[test]
fn every_scheme_accepts_its_example_only_with_the_same_secret_and_body() {
    let examples = signed_examples();
    assert_eq!(examples.each_ref().map(|example| example.scheme), WebhookScheme::ALL);
    for example in examples {
        assert!(is_signed(&example.header_map()), "{}", example.scheme);
        example.receive().unwrap();
        let body = format!("{} ", example.body);
        Example { body, ..example.clone() }.assert_error("does not match");
        let secret = "whsec_MDEyMzQ1Njc4OWFiY2RlZg==";
        Example { secret, ..example.clone() }.assert_error("does not match");
        Example { headers: Vec::new(), ..example }.assert_error("missing header");
    }
    assert!(!is_signed(&HeaderMap::new()));
}

#[test]
fn signed_timestamps_may_be_five_minutes_off() {
    for example in signed_examples() {
        let Some(seconds) = example.time else { continue };
        let earliest = seconds * 1000 - 300_000;
        let latest = seconds * 1000 + 300_000;
        for now in [earliest, latest] {
            example.receive_at(Timestamp(now)).unwrap();
        }
        for now in [earliest - 1, latest + 1] {
            let error = example.receive_at(Timestamp(now)).unwrap_err().to_string();
            assert!(error.contains("5 minutes"), "{}: {error}", example.scheme);
        }
    }
    slack().with("x-slack-request-timestamp", "1531420619").assert_error("does not match");
    slack().with("x-slack-request-timestamp", "now").assert_error("in seconds");
}

#[test]
fn github_deliveries_need_an_id_an_event_and_a_json_body() {
    github().assert_record("d-1", &[("event", "push")]);
    for name in ["x-hub-signature-256", "x-github-delivery", "x-github-event"] {
        github().without(name).assert_error(name);
    }
    for bad in ["sha256=", "sha1=757107ea", "757107ea", "sha256=757107ea", "sha256=xx"] {
        assert!(github().with("x-hub-signature-256", bad).receive().is_err(), "{bad}");
    }
    github()
        .with("content-type", "application/x-www-form-urlencoded")
        .assert_error("application/json");
}

#[test]
fn one_of_several_standard_signatures_must_match() {
    let several = format!("v1,AAAA v2,x {STANDARD_SIGNATURE}");
    standard()
        .with("webhook-signature", &several)
        .assert_record("msg_p5jXN8AQM9LWM0D4loKWxJek", &[]);
    for bad in ["v1,AAAA", "", &STANDARD_SIGNATURE.replace("v1", "v1a"), &STANDARD_SIGNATURE[3..]] {
        assert!(standard().with("webhook-signature", bad).receive().is_err(), "{bad}");
    }
}

#[test]
fn svix_headers_may_have_either_prefix() {
    svix().assert_record("msg_loFOjxBNrRLzqYUf", &[("event", "ping")]);
    Example { scheme: WebhookScheme::Svix, ..standard() }.receive().unwrap();
    Example { scheme: WebhookScheme::Standard, ..svix() }.receive().unwrap();
    // The other name cannot give a replayed request a new idempotency key.
    svix().with("webhook-id", "other").assert_error("does not match");
}

#[test]
fn one_of_several_stripe_signatures_must_match() {
    let with = |items: &str| stripe().with("stripe-signature", items);
    with(&format!("t=1700000000,v1={STRIPE_PREVIOUS},v1={STRIPE_SIGNATURE},v0=00"))
        .assert_record("evt_test_webhook", &[("event", "payment_intent.succeeded")]);
    with(&format!("t=1700000000,v1={STRIPE_PREVIOUS}")).assert_error("does not match");
    with(&format!("t=1700000001,v1={STRIPE_SIGNATURE}")).assert_error("does not match");
    with(&format!("t=1700000000,v0={STRIPE_SIGNATURE}")).assert_error("v1=HEX");
    with(&format!("v1={STRIPE_SIGNATURE}")).assert_error("t=SECONDS");
}

#[test]
fn shopify_deliveries_are_identified_by_their_webhook_id() {
    let headers =
        [("event", "orders/create"), ("shop-domain", "example.myshopify.com"), ("event-id", "e-1")];
    shopify().assert_record("w-1", &headers);
    shopify().without("x-shopify-webhook-id").assert_error("x-shopify-webhook-id");
    Example { headers: Vec::new(), ..shopify() }
        .with("shopify-hmac-sha256", SHOPIFY_SIGNATURE)
        .with("shopify-topic", "Product")
        .with("shopify-action", "update")
        .with("shopify-webhook-id", "w-2")
        .assert_record("w-2", &[("event", "Product"), ("action", "update")]);
}

#[test]
fn a_slash_command_becomes_json_without_the_verification_token() {
    let id = "398738663015.47445629121.803a0bc887a14d10d2c447fce8b6703c";
    slack().assert_record(id, &[("event", "/webhook-collect")]);
    let value: Value = serde_json::from_slice(&slack().receive().unwrap().value).unwrap();
    assert_eq!((&value["user_name"], &value["text"]), (&json!("roadrunner"), &json!("")));
    assert_eq!(value.get("token"), None);
}

#[test]
fn a_gitlab_secret_token_must_be_equal() {
    assert!(is_signed(&gitlab().header_map()));
    gitlab().assert_record(GITLAB_ID, &GITLAB_HEADERS);
    for bad in ["s3cret-toke", "s3cret-token2", "S3cret-token"] {
        gitlab().with("x-gitlab-token", bad).assert_error("does not match");
    }
    gitlab().with("x-gitlab-token", "").assert_error("missing header x-gitlab-token");
    // Before GitLab 17.4, no header identifies a delivery.
    assert_eq!(gitlab().without("idempotency-key").receive().unwrap().id, None);
}

#[test]
fn a_topic_may_have_either_token_of_a_gitlab_webhook() {
    gitlab_signed().assert_record(GITLAB_ID, &GITLAB_HEADERS);
    gitlab_signed().without("x-gitlab-token").assert_record(GITLAB_ID, &GITLAB_HEADERS);
    gitlab_signed().without("webhook-signature").assert_error("does not match");
    Example { secret: "s3cret-token", ..gitlab_signed() }.assert_record(GITLAB_ID, &GITLAB_HEADERS);
}
