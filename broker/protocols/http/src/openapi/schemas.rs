//! The schemas of formats that the model and the wire protocol define.
//!
//! They are not derived, because applications would then depend on `utoipa` through the client. The
//! tests below compare them with the types.

use serde_json::json;
use utoipa::ToSchema;
use utoipa::openapi::schema::{AdditionalProperties, SchemaType};
use utoipa::openapi::{
    AllOfBuilder, ArrayBuilder, KnownFormat, ObjectBuilder, OneOfBuilder, Ref, RefOr, Schema,
    SchemaFormat, Type,
};

use crate::queues::Lease;

pub(crate) const BYTES: &str = "Bytes";
pub(crate) const CLOUD_EVENT: &str = "CloudEvent";
pub(crate) const DURATION: &str = "Duration";
pub(crate) const LEASED_RECORD: &str = "LeasedRecord";
pub(crate) const NEW_RECORD: &str = "NewRecord";
pub(crate) const RECORD: &str = "Record";
pub(crate) const RECORD_HEADER: &str = "RecordHeader";
pub(crate) const SCHEDULED: &str = "ScheduledRecord";
pub(crate) const STATE_VALUE: &str = "StateValue";

/// Returns the schemas of this file with their names.
pub(super) fn all() -> [(&'static str, RefOr<Schema>); 9] {
    [
        (BYTES, bytes().into()),
        (CLOUD_EVENT, cloud_event().into()),
        (DURATION, duration().into()),
        (LEASED_RECORD, leased_record().into()),
        (NEW_RECORD, new_record().into()),
        (RECORD, record().into()),
        (RECORD_HEADER, record_header().into()),
        (SCHEDULED, scheduled().into()),
        (STATE_VALUE, state_value().into()),
    ]
}

/// Returns a reference to the schema that [`all`] lists as `name`.
pub(crate) fn named(name: &str) -> Ref {
    Ref::from_schema_name(name)
}

/// Refers to the schema of a type, which must be added with `Routes::schema`.
pub(crate) fn reference<T: ToSchema>() -> Ref {
    named(&T::name())
}

pub(crate) fn typed(kind: Type) -> ObjectBuilder {
    ObjectBuilder::new().schema_type(kind)
}

/// The schema of any JSON value.
pub(crate) fn any() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(SchemaType::AnyValue)
}

pub(crate) fn string() -> ObjectBuilder {
    typed(Type::String)
}

/// The schema of an integer that is not negative.
pub(crate) fn integer() -> ObjectBuilder {
    typed(Type::Integer).minimum(Some(0_u32))
}

/// The schema of an offset or a time, for which generated clients need 64 bits.
pub(crate) fn long() -> ObjectBuilder {
    integer().format(Some(SchemaFormat::KnownFormat(KnownFormat::Int64)))
}

pub(crate) fn array(items: impl Into<RefOr<Schema>>) -> ArrayBuilder {
    let items: RefOr<Schema> = items.into();
    ArrayBuilder::new().items(items)
}

fn object(text: &str, required: &[&str]) -> ObjectBuilder {
    let object = typed(Type::Object).description(Some(text));
    required.iter().fold(object, |object, name| object.required(*name))
}

/// The schema of a record's creation time. A producer can set any `u64`, so the time may not fit
/// into [`long`].
fn create_time() -> ObjectBuilder {
    integer().format(Some(SchemaFormat::Custom("uint64".to_owned())))
}

fn optional_bytes() -> OneOfBuilder {
    OneOfBuilder::new().item(named(BYTES)).item(typed(Type::Null))
}

fn duration() -> ObjectBuilder {
    string()
        .pattern(Some("^[0-9]+(ms|s|m|h|d)$"))
        .description(Some("A whole number and a unit: `ms`, `s`, `m`, `h` or `d`."))
        .examples(["30s"])
}

/// The schema of a byte string in JSON, as `logmill_wire::BytesJson` encodes it: text, or an object
/// with Base64.
fn bytes() -> OneOfBuilder {
    let encoded = object("Bytes that need not be UTF-8.", &["base64"])
        .property("base64", string().description(Some("The bytes in padded standard Base64.")));
    OneOfBuilder::new()
        .item(string())
        .item(encoded)
        .description(Some("A string if the bytes are UTF-8, and otherwise an object."))
        .examples([json!("hello"), json!({"base64": "/wA="})])
}

/// The schema of one value of a module's state, as `logmill_wire::StateJson` encodes it.
fn state_value() -> ObjectBuilder {
    let topic = "The lane's source topic. Absent for a stream module.";
    let partition = "The lane's partition. Absent for a stream module.";
    let lane = "The number of a stream module's lane. Absent for other modules.";
    let due = "When an entry is removed: once the clock `time` has passed `at_ts`, in milliseconds \
               since 1970. If it is a `timer`, the module is then called with it.";
    // A module can set any `u64`, as a producer can.
    let due = object(due, &["time", "at_ts", "timer"])
        .property("time", string().enum_values(Some(["processing", "event"])))
        .property("at_ts", create_time())
        .property("timer", typed(Type::Boolean));
    let value = "The value, if it is JSON. Otherwise its text or `base64`, in the form of a key.";
    let text = "A value of a module's state, or an entry of a stream module's record key.";
    object(text, &["key", "value"])
        .property("topic", string().description(Some(topic)))
        .property("partition", integer().description(Some(partition)))
        .property("lane", integer().description(Some(lane)))
        .property("key", named(BYTES))
        .property("name", string().description(Some("The name of an entry.")))
        .property(
            "value",
            ObjectBuilder::new().schema_type(SchemaType::AnyValue).description(Some(value)),
        )
        .property(
            "raw",
            typed(Type::Boolean).description(Some("Present if the value is not JSON.")),
        )
        .property("due", due)
}

fn record_header() -> ArrayBuilder {
    let name = Schema::Object(string().build());
    let value = Schema::OneOf(optional_bytes().build());
    array(optional_bytes())
        .prefix_items([name, value])
        .min_items(Some(2))
        .max_items(Some(2))
        .description(Some("A name and a value, which is null if it is null in Kafka."))
        .examples([json!(["event", "created"])])
}

/// Adds the fields that a record has in both requests and responses.
fn with_content(object: ObjectBuilder) -> ObjectBuilder {
    let headers = "The headers, in order. Names can repeat.";
    let data = "The indices of the headers that are application data, although they have the name \
                of a control header such as `ttl`.";
    object
        .property("key", optional_bytes().description(Some("The key, if there is one.")))
        .property("value", optional_bytes().description(Some("The value; null for a tombstone.")))
        .property("headers", array(named(RECORD_HEADER)).description(Some(headers)))
        .property("data_headers", array(integer()).description(Some(data)))
}

/// The schema of a stored record with its position, as `logmill_wire::RecordJson` encodes it.
fn record() -> ObjectBuilder {
    let required =
        ["topic", "partition", "offset", "key", "value", "headers", "create_ts", "append_ts"];
    let created = "The time that the producer set, in milliseconds since 1970.";
    let appended = "When the broker appended the record, in milliseconds since 1970.";
    with_content(object("A stored record, as `logmill consume -o json` prints it.", &required))
        .property("topic", string().description(Some("The topic.")))
        .property("partition", integer().description(Some("The partition.")))
        .property("offset", long().description(Some("The position in the partition.")))
        .property("create_ts", create_time().description(Some(created)))
        .property("append_ts", long().description(Some(appended)))
}

/// An example of a stored record in JSON, which matches the schema [`RECORD`].
pub(crate) fn record_example() -> serde_json::Value {
    json!({
        "topic": "orders",
        "partition": 0,
        "offset": 7,
        "key": "4711",
        "value": "paid",
        "headers": [["source", "shop"]],
        "create_ts": 1_798_280_511_445_u64,
        "append_ts": 1_798_280_511_446_u64,
    })
}

/// The schema of a record to produce, as `logmill_wire::record_from_json` reads it.
fn new_record() -> ObjectBuilder {
    let created = create_time()
        .schema_type(SchemaType::Array(vec![Type::Integer, Type::Null]))
        .description(Some("In milliseconds since 1970. By default, the broker's time."));
    let record = with_content(object("A record to produce.", &["value"]))
        .property("create_ts", created)
        .additional_properties(Some(AdditionalProperties::<Schema>::FreeForm(false)));
    let ignored = "Ignored, so that a record can be produced as it was read.";
    ["topic", "partition", "offset", "append_ts"]
        .into_iter()
        .fold(record, |record, name| record.property(name, any().description(Some(ignored))))
}

fn leased_record() -> AllOfBuilder {
    let lease = typed(Type::Object).property("lease", reference::<Lease>()).required("lease");
    let text = "A record and its lease, as `logmill queue receive -o json` prints them.";
    AllOfBuilder::new().item(named(RECORD)).item(lease).description(Some(text))
}

/// The schema of the response for a delayed record, which is a `logmill_wire::ScheduleDescription`.
fn scheduled() -> ObjectBuilder {
    let due = "When the record is due, in milliseconds since 1970.";
    let duplicate = "Present and true if an earlier request had the same idempotency key.";
    object("The response for a delayed record.", &["id", "topic", "deliver_ts"])
        .property("id", string().description(Some("The ID in `logmill schedule ls`.")))
        .property("topic", string().description(Some("The topic.")))
        .property("deliver_ts", long().description(Some(due)))
        .property("duplicate", typed(Type::Boolean).description(Some(duplicate)))
        .examples([json!({"id": "7-41", "topic": "orders", "deliver_ts": 1_798_761_600_000_u64})])
}

fn cloud_event() -> ObjectBuilder {
    let required = |text: &str| string().min_length(Some(1)).description(Some(text));
    let optional = |text: &str| {
        let kinds = SchemaType::Array(vec![Type::String, Type::Null]);
        ObjectBuilder::new().schema_type(kinds).description(Some(text))
    };
    let text = "A CloudEvents 1.0 event in the JSON format. It can have other attributes, with names \
                of `a-z` and `0-9`. An attribute becomes the record header `ce_NAME`.";
    let kind = "The record header `content-type`. By default, `application/json`.";
    object(text, &["specversion", "id", "source", "type"])
        .property("specversion", required("The CloudEvents version.").enum_values(Some(["1.0"])))
        .property("id", required("Together with `source`, the idempotency key."))
        .property("source", required("The context in which the event happened."))
        .property("type", required("The type of the event."))
        .property("partitionkey", any().description(Some("The record's key, as text.")))
        .property("datacontenttype", optional(kind))
        .property("data", any().description(Some("The record's value.")))
        .property("data_base64", optional("The record's value in Base64, instead of `data`."))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use logmill_model::{Due, Header, Offset, Record, TimeDomain, Timestamp};
    use logmill_wire::{
        RecordJson, ScheduleDescription, StateJson, StateLane, StateValue, record_from_json,
    };
    use serde_json::Value;

    use super::*;

    fn keys(object: &Value) -> BTreeSet<String> {
        object.as_object().unwrap().keys().cloned().collect()
    }

    /// Compares a schema with a value that has all fields, and one that has only the required ones.
    fn assert_describes(schema: ObjectBuilder, full: &Value, minimal: &Value) {
        let schema = json!(schema.build());
        assert_eq!(keys(&schema["properties"]), keys(full));
        let required: BTreeSet<String> =
            serde_json::from_value(schema["required"].clone()).unwrap();
        assert_eq!(required, keys(minimal));
    }

    #[test]
    fn the_schema_of_a_record_has_its_fields() {
        let print = |headers: Vec<Header>| {
            let record = Record { headers, ..Record::default() };
            json!(RecordJson::new(("t", 0, Offset(0)), Timestamp(1), &record))
        };
        assert_describes(record(), &print(vec![Header::data("ttl", "x")]), &print(Vec::new()));
    }

    #[test]
    fn the_schema_of_a_new_record_has_the_fields_that_are_read() {
        let error = record_from_json(br#"{"other":1}"#).unwrap_err().to_string();
        let (_, expected) = error.split_once("expected").unwrap();
        let fields: BTreeSet<String> =
            expected.split('`').skip(1).step_by(2).map(str::to_owned).collect();
        assert_eq!(keys(&json!(new_record().build())["properties"]), fields);
    }

    #[test]
    fn the_schema_of_a_state_value_has_its_fields() {
        let print =
            |lane: StateLane, name: Option<String>, value: &'static str, due: Option<Due>| {
                let value = StateValue { lane, key: "k".into(), name, value: value.into(), due };
                json!(StateJson::from(&value))
            };
        let due = Due { domain: TimeDomain::Event, at: Timestamp(1), is_timer: true };
        let entry = print(StateLane::Stream { lane: 0 }, Some("n".to_owned()), "text", Some(due));
        let lane = StateLane::Partition { topic: "t".parse().unwrap(), partition: 0 };
        let plain = print(lane, None, "1", None);
        let schema = json!(state_value().build());
        assert_eq!(keys(&schema["properties"]), &keys(&entry) | &keys(&plain));
        let required: BTreeSet<String> =
            serde_json::from_value(schema["required"].clone()).unwrap();
        assert_eq!(required, &keys(&entry) & &keys(&plain));
        assert_eq!(keys(&schema["properties"]["due"]["properties"]), keys(&entry["due"]));
    }

    #[test]
    fn the_schema_of_a_delayed_record_has_its_fields() {
        let print = |duplicate: bool| {
            let id = "7-41".parse().unwrap();
            let topic = "t".parse().unwrap();
            json!(ScheduleDescription { id, topic, deliver_ts: Timestamp(1), duplicate })
        };
        assert_describes(scheduled(), &print(true), &print(false));
    }
}
