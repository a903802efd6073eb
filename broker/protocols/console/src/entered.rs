//! Keeps what the user has entered in a form, so that the error page can offer it for correction.
//!
//! This works from the submitted fields alone, and so covers every form of the console.

use askama::Template;
use axum::body::{Body, Bytes};
use axum::extract::{FromRequest as _, Request};
use axum::http::Method;

use crate::ErrorResponse;
use crate::form::ONCE;

/// The maximum number of fields that the error page repeats. No form has that many.
const FIELDS_MAX: usize = 64;

/// A submitted form, which renders itself as HTML with the submitted values.
#[derive(Template)]
#[template(path = "entered.html")]
pub(crate) struct Entered {
    is_post: bool,
    path: String,
    /// The fields in the encoding of a URL query.
    encoded: Bytes,
}

/// One field of a submitted form.
struct Field {
    name: String,
    value: String,
    control: Control,
}

/// How the error page shows a field. A visible control has its label.
enum Control {
    Hidden,
    Line(&'static str),
    Lines(&'static str),
    Checkbox(String),
}

impl Control {
    fn of(name: &str, value: &str) -> Self {
        match name {
            "key" => Self::Line("Key"),
            "value" => Self::Lines("Value"),
            "from" => Self::Line("From"),
            "to" => Self::Line("To"),
            "topic" => Self::Line("Topic"),
            "topics" => Self::Line("Topics"),
            "partition" => Self::Line("Partition"),
            "where" => Self::Line("Expression"),
            "prefix" => Self::Line("Key prefix"),
            "focus" => Self::Line("Name"),
            "steps" => Self::Line("Steps"),
            "version" => Self::Line("Version"),
            "compare" => Self::Line("Compared with version"),
            "memory" => Self::Line("Memory, MiB"),
            "deadline" => Self::Line("Call deadline, ms"),
            "unkeyed" => Self::Checkbox("Unkeyed values".to_owned()),
            "admit_late" => Self::Checkbox("Admit late records".to_owned()),
            "refetch" => Self::Checkbox("Refetch safe calls".to_owned()),
            "accept" => Self::Checkbox(format!("Accept the impact {value}")),
            _ => Self::Hidden,
        }
    }
}

impl Entered {
    /// Copies the fields of a request, and returns them with the request. Fails if its body is too
    /// large or incomplete.
    pub(crate) async fn copy(request: Request) -> Result<(Self, Request), ErrorResponse> {
        let path = request.uri().path().to_owned();
        if request.method() != Method::POST {
            let encoded = request.uri().query().unwrap_or_default().to_owned().into();
            return Ok((Self { is_post: false, path, encoded }, request));
        }

        let (head, body) = request.into_parts();
        let encoded = Bytes::from_request(Request::from_parts(head.clone(), body), &()).await;
        let encoded =
            encoded.map_err(|error| ErrorResponse::new(error.status(), error.body_text()))?;
        let request = Request::from_parts(head, Body::from(encoded.clone()));
        Ok((Self { is_post: true, path, encoded }, request))
    }

    /// Lists the fields to submit again, or none if the user has nothing to correct. Impacts that
    /// were confirmed for the old values are left out, so that other values are confirmed anew.
    fn fields(&self) -> Vec<Field> {
        let pairs = form_urlencoded::parse(&self.encoded).take(FIELDS_MAX);
        let fields: Vec<_> = pairs
            .filter(|(name, _)| name != ONCE && name != "accepted")
            .map(|(name, value)| Field {
                control: Control::of(&name, &value),
                name: name.into_owned(),
                value: value.into_owned(),
            })
            .collect();
        let has_input = fields.iter().any(|field| !matches!(field.control, Control::Hidden));
        if has_input { fields } else { Vec::new() }
    }
}
