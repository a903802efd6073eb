//! The table of webhook providers. [`WebhookScheme`] links to their specifications.

use axum::http::HeaderMap;
use logmill_model::{Secret, WebhookScheme};

use super::{Body, Encoding, Names, Part, Proof, Provider, Signatures, Source, find};

pub(super) const ALL: &[Provider] =
    &[GITHUB, STANDARD, SVIX, STRIPE, SHOPIFY, SLACK, GITLAB, GITLAB_SIGNED];

/// The record header with the type of the event.
const EVENT: &str = "event";

/// Returns the provider that sent a request to a topic with this webhook `scheme` and `key`, and
/// the key that verifies the request.
pub(super) fn select(
    scheme: WebhookScheme,
    key: &Secret,
    headers: &HeaderMap,
) -> (&'static Provider, Secret) {
    let provider = match scheme {
        WebhookScheme::GitHub => &GITHUB,
        WebhookScheme::Standard => &STANDARD,
        WebhookScheme::Svix => &SVIX,
        WebhookScheme::Stripe => &STRIPE,
        WebhookScheme::Shopify => &SHOPIFY,
        WebhookScheme::Slack => &SLACK,
        // A webhook can have both a signing token and a secret token, and the topic has one of them.
        WebhookScheme::GitLab => match WebhookScheme::Standard.key(key) {
            Ok(key) if find(headers, GITLAB_SIGNED.credential).is_some() => {
                return (&GITLAB_SIGNED, key);
            }
            _ => &GITLAB,
        },
    };
    (provider, key.clone())
}

const GITHUB_DELIVERY: Names = &["x-github-delivery"];
const GITHUB_EVENT: Names = &["x-github-event"];
const GITHUB: Provider = Provider {
    credential: &["x-hub-signature-256"],
    proof: Proof::Signatures(Signatures {
        separators: &[],
        prefix: "sha256=",
        encoding: Encoding::Hex,
        preamble: &[],
    }),
    required: &[GITHUB_DELIVERY, GITHUB_EVENT],
    id: Source::Header(GITHUB_DELIVERY),
    headers: &[(EVENT, Source::Header(GITHUB_EVENT))],
    body: Body::NotForm,
    needs_empty_ack: false,
};

/// The headers with the delivery ID in Standard Webhooks. Svix uses either name, depending on the
/// sender's plan, and its libraries accept both.
const STANDARD_ID: Names = &["webhook-id", "svix-id"];
const STANDARD: Provider = Provider {
    credential: &["webhook-signature", "svix-signature"],
    proof: Proof::Signatures(Signatures {
        separators: &[' '],
        prefix: "v1,",
        encoding: Encoding::Base64,
        preamble: &[
            Part::Header(STANDARD_ID),
            Part::Text("."),
            Part::TimeHeader(&["webhook-timestamp", "svix-timestamp"]),
            Part::Text("."),
        ],
    }),
    required: &[],
    id: Source::Header(STANDARD_ID),
    headers: &[],
    body: Body::Unchanged,
    needs_empty_ack: false,
};

const SVIX: Provider =
    Provider { headers: &[(EVENT, Source::Json(&["/type", "/event_type"]))], ..STANDARD };

const STRIPE: Provider = Provider {
    credential: &["stripe-signature"],
    proof: Proof::Signatures(Signatures {
        separators: &[','],
        prefix: "v1=",
        encoding: Encoding::Hex,
        preamble: &[Part::TimeItem("t="), Part::Text(".")],
    }),
    required: &[],
    id: Source::Json(&["/id"]),
    headers: &[(EVENT, Source::Json(&["/type"]))],
    body: Body::Unchanged,
    needs_empty_ack: false,
};

/// The headers with Shopify's delivery ID. The event ID would not do, because the deliveries of
/// different subscriptions share it. The name without `x-` is used by Shopify Events.
const SHOPIFY_ID: Names = &["x-shopify-webhook-id", "shopify-webhook-id"];
const SHOPIFY_TOPIC: Names = &["x-shopify-topic", "shopify-topic"];
const SHOPIFY: Provider = Provider {
    credential: &["x-shopify-hmac-sha256", "shopify-hmac-sha256"],
    proof: Proof::Signatures(Signatures {
        separators: &[],
        prefix: "",
        encoding: Encoding::Base64,
        preamble: &[],
    }),
    required: &[SHOPIFY_ID, SHOPIFY_TOPIC],
    id: Source::Header(SHOPIFY_ID),
    headers: &[
        (EVENT, Source::Header(SHOPIFY_TOPIC)),
        ("action", Source::Header(&["shopify-action"])),
        ("shop-domain", Source::Header(&["x-shopify-shop-domain", "shopify-shop-domain"])),
        ("api-version", Source::Header(&["x-shopify-api-version", "shopify-api-version"])),
        ("event-id", Source::Header(&["x-shopify-event-id", "shopify-event-id"])),
        ("triggered-at", Source::Header(&["x-shopify-triggered-at", "shopify-triggered-at"])),
    ],
    body: Body::Unchanged,
    needs_empty_ack: false,
};

const SLACK: Provider = Provider {
    credential: &["x-slack-signature"],
    proof: Proof::Signatures(Signatures {
        separators: &[],
        prefix: "v0=",
        encoding: Encoding::Hex,
        preamble: &[
            Part::Text("v0:"),
            Part::TimeHeader(&["x-slack-request-timestamp"]),
            Part::Text(":"),
        ],
    }),
    required: &[],
    id: Source::Json(&["/event_id", "/trigger_id"]),
    // An event, an interaction or a slash command.
    headers: &[(EVENT, Source::Json(&["/event/type", "/type", "/command"]))],
    body: Body::Slack,
    // Slack shows the response to the user of a command, and applies it to a submitted dialog.
    needs_empty_ack: true,
};

const GITLAB: Provider = Provider {
    credential: &["x-gitlab-token"],
    proof: Proof::Token,
    required: &[],
    // Not `X-Gitlab-Event-UUID`, which different events share if a webhook caused them.
    id: Source::Header(&["webhook-id", "idempotency-key"]),
    headers: &[
        (EVENT, Source::Header(&["x-gitlab-event"])),
        ("instance", Source::Header(&["x-gitlab-instance"])),
    ],
    body: Body::Unchanged,
    needs_empty_ack: false,
};

/// GitLab with a signing token, in which case it follows Standard Webhooks.
const GITLAB_SIGNED: Provider = Provider { headers: GITLAB.headers, ..STANDARD };
