//! A router: copies produced records to additional topics.
//!
//! The record and its copies are committed atomically.

use logmill_module::prelude::*;

/// Copies a record to the topic of its kind, which is in the header `kind`.
pub struct ByKind;

impl Router for ByKind {
    fn init(_config: &Config) -> Result<Self> {
        Ok(Self)
    }

    fn route(&mut self, message: Message) -> Result<Vec<Output>> {
        let topic = match message.header_text("kind") {
            Some("order") => "orders",
            Some("payment") => "payments",
            _ => return Ok(vec![]), // the record stays only in its source topic
        };
        let key = message.key;
        let value = message.value;
        let headers = message.headers;
        Ok(vec![Output { key, value, headers, ..Output::to(topic) }])
    }
}

logmill_module::router!(ByKind);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_goes_to_the_topic_of_its_kind() {
        let mut router = ByKind::init(&Config::default()).unwrap();
        let order = Message::new("one book").with_header("kind", "order");
        assert_eq!(
            router.route(order),
            Ok(vec![Output::to("orders").value("one book").header("kind", "order")])
        );
        assert_eq!(router.route(Message::new("of no kind")), Ok(vec![]));
    }
}
