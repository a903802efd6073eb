//! The page that shows the impacts of a request, and submits it again with exactly those accepted.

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
    pub(crate) fields: Vec<(&'static str, String)>,
    /// The path that canceling leads to.
    pub(crate) back: String,
}

impl Confirm {
    fn accepted(&self) -> serde_json::Value {
        self.impacts.iter().map(|impact| serde_json::json!(impact.key)).collect()
    }
}

/// Parses the field `accepted` of a form.
pub(crate) fn mode(accepted: Option<&str>) -> Result<Mode, ErrorResponse> {
    let accepted = serde_json::from_str(accepted.unwrap_or("[]"))
        .map_err(|error| ErrorResponse::bad(format!("invalid confirmation: {error}")))?;
    Ok(Mode::Apply { accepted })
}
