//! The JSON Schema accepts and rejects what the parser does.

use serde_json::Value as Json;

use super::{DEFAULT_ENVIRONMENT, EVERYTHING, TRIAGE, declare, json_schema};

/// Validates with the keywords that the schema uses.
fn is_valid(root: &Json, schema: &Json, value: &Json) -> bool {
    if let Some(reference) = schema["$ref"].as_str() {
        return is_valid(root, root.pointer(&reference[1..]).unwrap(), value);
    }
    let has_type = |name: &str| {
        schema["type"] == name
            || schema["type"].as_array().is_some_and(|types| types.contains(&Json::from(name)))
    };
    match value {
        Json::Object(entries) => {
            let mut required = schema["required"].as_array().into_iter().flatten();
            has_type("object")
                && required.all(|key| entries.contains_key(key.as_str().unwrap()))
                && entries.iter().all(|(key, value)| {
                    let known = schema["properties"].get(key);
                    is_valid(root, known.unwrap_or_else(|| &schema["additionalProperties"]), value)
                })
        }
        Json::Array(elements) => {
            has_type("array")
                && elements.iter().enumerate().all(|(index, value)| {
                    let positional = schema["prefixItems"].get(index);
                    is_valid(root, positional.unwrap_or_else(|| &schema["items"]), value)
                })
        }
        Json::Number(number) => has_type("number") || (number.is_i64() && has_type("integer")),
        Json::String(_) => has_type("string"),
        Json::Bool(_) => has_type("boolean"),
        Json::Null => false,
    }
}

#[test]
fn the_schema_agrees_with_the_parser() {
    let schema = json_schema();
    for (text, expected) in [
        (EVERYTHING, true),
        (TRIAGE, true),
        ("[[topic]]\nname = 't'\npartitions = '${N}'\ncompact = '${YES}'", true),
        ("[[queue]]\nname = 'q'\non = ['t']\n[env.a]\n[env.b.queue.q]\nlease = '1s'", true),
        ("name = 'm'\n[env.prod.module.m.deploy.config]\nv = 1.5", true),
        ("name = 'm'\nsetup = []", false),
        ("name = 'm'\n[deploy]\ncolour = 1", false),
        ("[[topic]]\nname = 't'\ncolour = 1", false),
        ("[[topic]]\nname = 't'\nttl = 1", false),
        ("[[queue]]\nname = 'q'", false),
        ("[[topic]]\nname = 't'\n[env.prod.topic.t]\ncolour = 1", false),
        ("[[topic]]\nname = 't'\n[env.prod.topic.t]\nname = 'u'", false),
        ("[[topic]]\nname = 't'\n[env.prod.topics]", false),
    ] {
        let value: Json = toml::from_str(text).unwrap();
        assert_eq!(is_valid(&schema, &schema, &value), expected, "{text}");
        assert_eq!(declare(text, DEFAULT_ENVIRONMENT).is_ok(), expected, "{text}");
    }
}

#[test]
fn every_key_has_a_description() {
    let schema = json_schema();
    for table in schema["$defs"].as_object().unwrap().values().chain([&schema]) {
        for (key, property) in table["properties"].as_object().unwrap() {
            assert!(
                property["description"].as_str().is_some_and(|text| text.ends_with('.')),
                "{key}"
            );
        }
    }
}
