//! Reads a form from a page of the console, and submits it.

use logmill_tests::{Connector, HttpResponse, until};

use crate::e2e::console::{open, submit};

#[derive(Debug, Clone)]
pub(super) struct Form {
    is_post: bool,
    action: String,
    /// The names and values that a browser would submit.
    fields: Vec<(String, String)>,
    /// The names of the fields that the user can change.
    visible: Vec<String>,
    /// The name and the placeholder of each field that has one.
    pub(super) placeholders: Vec<(String, String)>,
}

impl Form {
    /// Waits until a page has a form with this button.
    pub(super) async fn open(broker: &Connector, path: &str, button: &str) -> Self {
        let form = async || Self::parse(&open(broker, path).await.body, button);
        until(&format!("{path} has the button {button}"), form).await
    }

    pub(super) fn find(page: &str, button: &str) -> Self {
        Self::parse(page, button).unwrap_or_else(|| panic!("no button {button}: {page}"))
    }

    fn parse(page: &str, button: &str) -> Option<Self> {
        let (before, _) = page.split_once(&format!(">{button}</button>"))?;
        let (_, html) = before.rsplit_once("<form")?;
        let mut form = Self {
            is_post: attribute(html, "method")? == "post",
            action: attribute(html, "action")?,
            fields: Vec::new(),
            visible: Vec::new(),
            placeholders: Vec::new(),
        };
        let tags = Vec::from_iter(html.split('<'));
        for (index, tag) in tags.iter().enumerate() {
            let is_other_button = tag.starts_with("button") && index + 1 < tags.len();
            if let Some(name) = attribute(tag, "name").filter(|_| !is_other_button) {
                form.add(name, tag);
            }
        }
        Some(form)
    }

    /// Adds a field. `tag` is its HTML up to the next tag. A `select` is left empty.
    fn add(&mut self, name: String, tag: &str) {
        let kind = attribute(tag, "type").unwrap_or_default();
        if kind != "hidden" {
            self.visible.push(name.clone());
        }
        self.placeholders.extend(attribute(tag, "placeholder").map(|text| (name.clone(), text)));
        let value = match tag.split_once('>') {
            Some((_, text)) if tag.starts_with("textarea") => {
                unescaped(text.strip_prefix('\n').unwrap_or(text))
            }
            _ => attribute(tag, "value").unwrap_or_default(),
        };
        if kind != "checkbox" || tag.contains(" checked>") {
            self.fields.push((name, value));
        }
    }

    /// Returns the value of a field that the user can see.
    pub(super) fn value(&self, name: &str) -> &str {
        assert!(self.visible.iter().any(|visible| visible == name), "no {name}: {self:?}");
        self.fields.iter().find(|(found, _)| found == name).map_or("", |(_, value)| value)
    }

    /// Changes a field that the form has, or checks its box.
    pub(super) fn with(&self, name: &str, value: &str) -> Self {
        let mut names = self.visible.iter().chain(self.fields.iter().map(|(name, _)| name));
        assert!(names.any(|found| found == name), "no {name}: {self:?}");
        let mut form = self.clone();
        form.fields.retain(|(found, _)| found != name);
        form.fields.push((name.to_owned(), value.to_owned()));
        form
    }

    pub(super) async fn submit(&self, broker: &Connector) -> HttpResponse {
        let encoded =
            form_urlencoded::Serializer::new(String::new()).extend_pairs(&self.fields).finish();
        if self.is_post {
            submit(broker, &self.action, &encoded).await
        } else {
            open(broker, &format!("{}?{encoded}", self.action)).await
        }
    }

    /// Submits the form, which must succeed, and returns the path that it leads to.
    pub(super) async fn follow(&self, broker: &Connector) -> String {
        let response = self.submit(broker).await;
        assert_eq!(response.status, 303, "{self:?}: {response:?}");
        let (_, location) = response.head.split_once("location: ").unwrap();
        location.lines().next().unwrap().to_owned()
    }
}

/// Returns an attribute of the first tag in `html`.
fn attribute(html: &str, name: &str) -> Option<String> {
    let (_, rest) = html.split('>').next()?.split_once(&format!(" {name}=\""))?;
    rest.split('"').next().map(unescaped)
}

fn unescaped(html: &str) -> String {
    let entities = [
        ("&#34;", "\""),
        ("&#39;", "'"),
        ("&#60;", "<"),
        ("&#62;", ">"),
        ("&gt;", ">"),
        ("&amp;", "&"),
        ("&#38;", "&"),
    ];
    entities.iter().fold(html.to_owned(), |text, (entity, plain)| text.replace(entity, plain))
}
