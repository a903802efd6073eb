//! Shows a router: it copies each GitHub event to a topic by its kind.
//!
//! A router runs while a record is produced. Its outputs are committed together with the record,
//! which always stays in its own topic. So a router should be quick: this one reads one header and
//! never the value.

use logmill_module::prelude::*;

struct ByKind;

impl Router for ByKind {
    fn init(_config: &Config) -> Result<Self> {
        Ok(Self)
    }

    fn route(&mut self, message: Message) -> Result<Vec<Output>> {
        // No output: the setting `unrouted` decides whether the record is kept or rejected.
        let Some(event) = message.header_text("event") else { return Ok(vec![]) };
        let output = Output::to(topic_of(event));
        let Message { key, value, headers, .. } = message;
        Ok(vec![Output { key, value, headers, ..output }])
    }
}

fn topic_of(event: &str) -> &'static str {
    match event {
        "issues" => "github.issues",
        "pull_request" => "github.pull_requests",
        "push" => "github.pushes",
        "code_scanning_alert"
        | "dependabot_alert"
        | "repository_vulnerability_alert"
        | "security_advisory" => "github.security",
        _ => "github.other",
    }
}

logmill_module::router!(ByKind);

#[cfg(test)]
mod tests {
    use super::*;

    fn route(message: Message) -> Vec<Output> {
        ByKind::init(&Config::default()).unwrap().route(message).unwrap()
    }

    #[test]
    fn an_event_goes_to_the_topic_of_its_kind_unchanged() {
        let message = Message::new("{}")
            .with_key("octo-org/octo-repo")
            .with_header("event", "issues")
            .with_header("delivery", "42");
        let copy = Output::to("github.issues")
            .key("octo-org/octo-repo")
            .value("{}")
            .header("event", "issues")
            .header("delivery", "42");
        assert_eq!(route(message), [copy]);
    }

    #[test]
    fn every_kind_has_a_topic() {
        for (event, topic) in [
            ("pull_request", "github.pull_requests"),
            ("push", "github.pushes"),
            ("dependabot_alert", "github.security"),
            ("star", "github.other"),
            ("what GitHub thinks of next", "github.other"),
        ] {
            let routed = route(Message::new("{}").with_header("event", event));
            assert_eq!(routed[0].topic.as_deref(), Some(topic), "{event}");
        }
    }

    #[test]
    fn a_record_without_a_kind_has_no_route() {
        assert_eq!(route(Message::new("{}")), []);
    }
}
