//! Converts Slack's request bodies to JSON, as its Bolt libraries do, and recognizes its handshakes.
//!
//! | request | body |
//! |---|---|
//! | event | a JSON object |
//! | interaction | a form whose field `payload` is a JSON object |
//! | slash command | a form |

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::value::{RawValue, to_raw_value};

/// The field with the Slack app's deprecated verification token. It can authenticate requests, so
/// it is not stored.
const TOKEN: &str = "token";

type Fields = BTreeMap<String, Box<RawValue>>;

/// The top-level fields of a Slack request, without the verification token. The values are kept as
/// unparsed JSON.
pub(super) struct Payload(Fields);

impl Payload {
    /// Parses a body. The content type is not signed, so the body itself decides the format.
    pub(super) fn parse(body: &[u8]) -> serde_json::Result<Self> {
        let mut fields: Fields = if body.trim_ascii_start().starts_with(b"{") {
            serde_json::from_slice(body)?
        } else {
            parse_form(body)?
        };
        fields.remove(TOKEN);
        Ok(Self(fields))
    }

    pub(super) fn to_json(&self) -> serde_json::Result<Bytes> {
        serde_json::to_vec(&self.0).map(Bytes::from)
    }

    /// Returns the response body if Slack is only checking the URL or its certificate:
    /// <https://docs.slack.dev/reference/events/url_verification>.
    pub(super) fn handshake(&self) -> Option<String> {
        if self.text("type").as_deref() == Some("url_verification") {
            return self.text("challenge");
        }
        (self.text("ssl_check").as_deref() == Some("1")).then(String::new)
    }

    /// Returns the value of the field `name` if it is a JSON string.
    fn text(&self, name: &str) -> Option<String> {
        serde_json::from_str(self.0.get(name)?.get()).ok()
    }
}

fn parse_form(body: &[u8]) -> serde_json::Result<Fields> {
    let form: BTreeMap<String, String> = form_urlencoded::parse(body).into_owned().collect();
    if let Some(payload) = form.get("payload") {
        return serde_json::from_str(payload);
    }
    form.into_iter().map(|(name, value)| to_raw_value(&value).map(|value| (name, value))).collect()
}
