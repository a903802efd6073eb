//! The confirmation page. It shows the *impacts* of a request, its risks such as deleted records,
//! and submits the request again with exactly those accepted.

use askama::Template;
use logmill_wire::{Impact, Mode};

use crate::ErrorResponse;
use crate::layout::Frame;

#[derive(Template)]
#[template(path = "confirm.html")]
pub(crate) struct Confirm {
    pub(crate) frame: Frame,
    pub(crate) question: String,
    pub(crate) impacts: Vec<Impact>,
    /// The path that the form is submitted to.
    pub(crate) action: String,
    /// The names and values of the original form's fields, which are submitted again.
    pub(crate) fields: Vec<(&'static str, String)>,
    /// The path of the page that the user returns to by canceling.
    pub(crate) back: String,
}

impl Confirm {
    /// Returns the keys of the shown impacts as a JSON array, for the form's field `accepted`.
    fn accepted(&self) -> serde_json::Value {
        self.impacts.iter().map(|impact| serde_json::json!(impact.key)).collect()
    }
}

/// Parses the field `accepted` of a form into the mode of a request: it applies its changes if they
/// have only those impacts. Without the field, no impact is accepted.
pub(crate) fn mode(accepted: Option<&str>) -> Result<Mode, ErrorResponse> {
    let accepted = serde_json::from_str(accepted.unwrap_or("[]"))
        .map_err(|error| ErrorResponse::bad(format!("invalid confirmation: {error}")))?;
    Ok(Mode::Apply { accepted })
}
