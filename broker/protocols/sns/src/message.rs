//! Validates the messages that clients publish to SNS topics, and converts them to records.

use std::collections::BTreeMap;

use bytes::Bytes;
use logmill_model::{Header, Idempotency, MessageAttribute, Record, SubscriberProtocol, Timestamp};
use logmill_sqs::{AttributeJson, check_message_id, parse_attribute, sns_header};
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};

use crate::form::{Form, excerpt};
use crate::topic::Topic;
use crate::{Error, Kind};

/// The maximum size of a message with its attributes, and of all messages of a batch, in bytes.
pub(crate) const BYTES_MAX: usize = 256 * 1024;
/// The maximum length of a message's `Subject`, in characters.
const SUBJECT_CHARACTERS_MAX: usize = 100;

/// A message to publish, alone or in a batch.
#[derive(Debug)]
pub(crate) struct Message {
    text: String,
    /// The `MessageStructure`. With `json`, the text is a JSON object with a message for each
    /// protocol.
    structure: Option<String>,
    subject: Option<String>,
    attributes: BTreeMap<String, MessageAttribute>,
    group: Option<String>,
    deduplication_id: Option<String>,
}

impl Message {
    /// Takes the parameters of a message from a `Publish` request, or from one entry of
    /// `PublishBatch`.
    pub(crate) fn take(form: &mut Form) -> Result<Self, Error> {
        let mut attributes = BTreeMap::new();
        for entry in form.items("MessageAttributes", "entry")? {
            let (name, attribute) = read_attribute(entry)?;
            if attributes.insert(name, attribute).is_some() {
                return Err(Error::new(
                    Kind::BadAttribute,
                    "message attribute names must be distinct",
                ));
            }
        }
        Ok(Self {
            text: form.require("Message")?,
            structure: form.take("MessageStructure"),
            subject: form.take("Subject"),
            attributes,
            group: form.take("MessageGroupId"),
            deduplication_id: form.take("MessageDeduplicationId"),
        })
    }

    /// Returns the size of the text and the attributes in bytes, which counts toward [`BYTES_MAX`].
    pub(crate) fn bytes(&self) -> usize {
        let attributes = self.attributes.iter().map(|(name, attribute)| attribute.bytes(name));
        self.text.len() + attributes.sum::<usize>()
    }

    /// Validates the message for `topic`, and converts it to a record with the message ID `id`.
    pub(crate) fn into_record(
        self,
        topic: &Topic,
        id: &str,
        now: Timestamp,
    ) -> Result<Record, Error> {
        if self.text.is_empty() || self.bytes() > BYTES_MAX {
            let reason = format!(
                "must not be empty, and have at most {BYTES_MAX} bytes with its attributes, got {}",
                self.bytes()
            );
            return Err(Error::parameter("Message", reason));
        }

        let mut headers: Vec<Header> = Vec::new();
        for (name, attribute) in &self.attributes {
            headers.extend(attribute.to_headers(name));
        }
        let default = match self.structure.as_deref() {
            None => None,
            Some("json") => Some(split_by_protocol(&self.text, &mut headers)?),
            Some(_) => return Err(Error::parameter("MessageStructure", "must be json")),
        };
        headers
            .extend(self.idempotency_key(topic)?.map(|key| Header::new(Idempotency::HEADER, key)));
        if let Some(subject) = self.subject {
            if !(1..=SUBJECT_CHARACTERS_MAX).contains(&subject.chars().count())
                || subject.contains(char::is_control)
            {
                let reason = format!("must be 1 to {SUBJECT_CHARACTERS_MAX} printable characters");
                return Err(Error::parameter("Subject", reason));
            }
            headers.push(Header::new(sns_header::SUBJECT, subject));
        }
        headers.extend(identity_headers(topic, id));

        let value = Some(Bytes::from(default.unwrap_or(self.text)));
        Ok(Record { key: self.group.map(Bytes::from), value, headers, create_ts: now })
    }

    /// Validates the group ID and the deduplication ID, and returns the key by which a FIFO topic,
    /// and then each FIFO queue, detects a duplicate. Returns `None` for a standard topic.
    fn idempotency_key(&self, topic: &Topic) -> Result<Option<String>, Error> {
        const GROUP: &str = "MessageGroupId";
        const ID: &str = "MessageDeduplicationId";
        check_message_id(GROUP, self.group.as_deref())?;
        check_message_id(ID, self.deduplication_id.as_deref())?;
        if !topic.arn.is_fifo() {
            return match self.deduplication_id {
                Some(_) => Err(Error::parameter(ID, "it applies only to FIFO topics")),
                None => Ok(None),
            };
        }

        let Some(group) = &self.group else {
            return Err(Error::parameter(GROUP, "it is required for FIFO topics"));
        };
        let id = match &self.deduplication_id {
            Some(id) => id.clone(),
            None if topic.deduplicates_by_content() => hex::encode(Sha256::digest(&self.text)),
            None => {
                let reason =
                    "it is required unless the topic has ContentBasedDeduplication enabled";
                return Err(Error::parameter(ID, reason));
            }
        };
        // A space is a safe separator, since neither ID has one. The copy for a queue gets that
        // queue's scope instead.
        Ok(Some(if topic.deduplicates_per_group() { format!("{group} {id}") } else { id }))
    }
}

/// Returns the headers with the ID of a message and the signature version of its topic.
pub(crate) fn identity_headers(topic: &Topic, id: &str) -> Vec<Header> {
    let mut headers = vec![Header::new(sns_header::MESSAGE_ID, id.to_owned())];
    if topic.signs_with_sha256() {
        headers.push(Header::new(sns_header::SIGNATURE_VERSION, "2"));
    }
    headers
}

/// Parses a message whose `MessageStructure` is `json`. Returns its `default` text, and adds the
/// text for each supported protocol to `headers`. As AWS specifies, other keys and values that are
/// not strings have no effect.
fn split_by_protocol(json: &str, headers: &mut Vec<Header>) -> Result<String, Error> {
    const NAME: &str = "Message Structure";
    let texts: Map<String, Value> =
        serde_json::from_str(json).map_err(|error| Error::json(NAME, &error))?;
    let text = |key: &str| texts.get(key).and_then(Value::as_str).map(str::to_owned);
    let is_empty = |key: &str| texts.get(key).and_then(Value::as_str) == Some("");
    if is_empty("default")
        || SubscriberProtocol::ALL.iter().any(|protocol| is_empty(protocol.as_str()))
    {
        return Err(Error::parameter(NAME, "a message must not be empty"));
    }
    for protocol in SubscriberProtocol::ALL {
        if let Some(text) = text(protocol.as_str()) {
            headers.push(Header::new(protocol.message_header(), text));
        }
    }
    text("default").ok_or_else(|| Error::parameter(NAME, "the key default must have a string"))
}

/// Parses one entry of `MessageAttributes`, and returns its name and value. SNS validates an
/// attribute more strictly than SQS does.
fn read_attribute(mut entry: Form) -> Result<(String, MessageAttribute), Error> {
    let name = entry.require("Name")?;
    let describe =
        |reason: &str| format!("invalid message attribute {:?}: {reason}", excerpt(&name));
    let bad = |reason: &str| Error::new(Kind::BadAttribute, describe(reason));
    let data_type = entry.take("Value.DataType");
    let json = AttributeJson {
        data_type: data_type
            .ok_or_else(|| Error::new(Kind::Validation, describe("DataType is required")))?,
        string_value: entry.take("Value.StringValue"),
        binary_value: entry.take("Value.BinaryValue"),
    };
    entry.finish()?;

    if json.string_value.is_some() && json.binary_value.is_some() {
        return Err(bad("it must have either StringValue or BinaryValue"));
    }
    let (base, label) = json.data_type.split_once('.').unwrap_or((json.data_type.as_str(), "none"));
    if label.is_empty() {
        return Err(bad("a label must follow the dot in its DataType"));
    }
    let is_number = |text: &str| text.parse::<f64>().is_ok_and(f64::is_finite);
    let is_array = |text: &str| serde_json::from_str::<Vec<f64>>(text).is_ok();
    let is_valid = |text: &str| is_number(text) || (label == "Array" && is_array(text));
    if base == "Number" && !json.string_value.as_deref().is_some_and(is_valid) {
        return Err(bad(
            "StringValue must be a number, or a JSON array of numbers for Number.Array",
        ));
    }

    let attribute =
        parse_attribute(&name, json).map_err(|error| Error::new(Kind::BadAttribute, error.text))?;
    Ok((name, attribute))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arn::TopicArn;

    const ATTRIBUTE: &str = "Message=m&MessageAttributes.entry.1.Name";

    fn convert(topic: &Topic, form: &str) -> Result<Record, Error> {
        Message::take(&mut Form::from_text(form))?.into_record(topic, "id", Timestamp::ZERO)
    }

    fn topic(name: &str) -> Topic {
        Topic::new(TopicArn::new("r", name).unwrap())
    }

    fn attribute(name: &str, data_type: &str) -> String {
        let value = "MessageAttributes.entry.1.Value";
        format!("{ATTRIBUTE}={name}&{value}.DataType={data_type}&{value}.StringValue=x")
    }

    #[test]
    fn an_attribute_is_never_metadata() {
        for name in [Header::SUBSCRIBER, sns_header::SUBJECT, "ttl"] {
            let record = convert(&topic("t"), &attribute(name, "String")).unwrap();
            assert_eq!(record.control(name), None);
            assert_eq!(record.message_attributes()[name].value, "x");
        }
    }

    #[test]
    fn an_attribute_may_be_an_array_of_numbers() {
        let form = attribute("a", "Number.Array").replace("=x", "=[5,1.5]");
        assert_eq!(convert(&topic("t"), &form).unwrap().message_attributes()["a"].value, "[5,1.5]");
    }

    #[test]
    fn a_structured_message_has_a_text_for_each_protocol() {
        let form = r#"MessageStructure=json&Message={"default":"d","sqs":"q","http":1}"#;
        let record = convert(&topic("t"), form).unwrap();
        assert_eq!(record.value.as_ref().unwrap(), "d");
        assert_eq!(record.control(&SubscriberProtocol::Queue.message_header()).unwrap(), "q");
        assert_eq!(record.control(&SubscriberProtocol::Http.message_header()), None);
    }

    /// `serde_json` parses the string of this key as JSON again. Each layer once had its own limit of
    /// nesting, so together they overflowed the stack (RUSTSEC-2026-0650).
    #[test]
    fn json_that_is_nested_in_strings_does_not_overflow_the_stack() {
        let mut nested = "1".to_owned();
        for _ in 0..100 {
            let arrays = format!("{}{nested}{}", "[".repeat(120), "]".repeat(120));
            let text = arrays.replace('\\', r"\u005c").replace('"', r"\u0022");
            nested = format!(r#"{{"$serde_json::private::RawValue":"{text}"}}"#);
        }
        let form = format!(r#"MessageStructure=json&Message={{"default":"d","x":{nested}}}"#);
        assert!(form.len() < BYTES_MAX);
        let error = convert(&topic("t"), &form).unwrap_err();
        assert_eq!(error.kind, Kind::BadParameter);
    }

    #[test]
    fn a_fifo_topic_deduplicates_in_its_scope() {
        let mut fifo = topic("t.fifo");
        let form = "Message=m&MessageGroupId=g&MessageDeduplicationId=d";
        assert_eq!(convert(&fifo, form).unwrap().control(Idempotency::HEADER).unwrap(), "d");
        fifo.set("FifoThroughputScope", "MessageGroup").unwrap();
        assert_eq!(convert(&fifo, form).unwrap().control(Idempotency::HEADER).unwrap(), "g d");
        assert!(convert(&fifo, "Message=m&MessageGroupId=g").is_err());
        assert!(convert(&topic("t"), form).is_err());
    }

    #[test]
    fn invalid_messages_get_the_codes_of_aws() {
        for (form, kind) in [
            ("Message=".to_owned(), Kind::BadParameter),
            (format!("Message={}", "x".repeat(BYTES_MAX + 1)), Kind::BadParameter),
            ("Message=m&Subject=".to_owned(), Kind::BadParameter),
            ("Message={}&MessageStructure=json".to_owned(), Kind::BadParameter),
            (r#"Message={"default":""}&MessageStructure=json"#.to_owned(), Kind::BadParameter),
            (attribute("a", "Number.Array"), Kind::BadAttribute),
            (format!("{ATTRIBUTE}=a"), Kind::Validation),
            (attribute("a", "String."), Kind::BadAttribute),
            (attribute("a", "Number"), Kind::BadAttribute),
            (attribute("a..b", "String"), Kind::BadAttribute),
        ] {
            assert_eq!(convert(&topic("t"), &form).unwrap_err().kind, kind, "{}", excerpt(&form));
        }
    }
}
