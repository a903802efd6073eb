//! Tests the operators, scopes and limits of filter policies.

use logmill_model::FilterPolicyScope::{MessageAttributes, MessageBody};
use logmill_model::{Header, Record, RecordBatch, RecordConditions};
use serde_json::json;

use super::*;
use crate::Matcher;

fn evaluate(policy: &str, scope: FilterPolicyScope, record: &Record) -> Result<bool, Undecidable> {
    let conditions = RecordConditions {
        filter_policy: Some(policy.to_owned()),
        filter_policy_scope: scope,
        ..RecordConditions::default()
    };
    let batch = RecordBatch::from_records([record]).unwrap().plain().unwrap();
    let input = MatchInput::new(batch.iter().next().unwrap());
    Matcher::new(&conditions).unwrap().matches("t", &input)
}

fn on_body(policy: &str, body: &str) -> Result<bool, Undecidable> {
    let record = Record { value: Some(body.to_owned().into()), ..Record::default() };
    evaluate(policy, MessageBody, &record)
}

fn on_headers(policy: &str, headers: Vec<Header>) -> bool {
    evaluate(policy, MessageAttributes, &Record { headers, ..Record::default() }).unwrap()
}

#[test]
fn each_operator_accepts_only_its_values() {
    for (rule, accepted, rejected) in [
        (r#""eu""#, r#""eu" ["us","eu"]"#, r#""EU" "eux" null [] {"eu":1}"#),
        ("5", "5 5.0 0.5e1", r#"6 "5""#),
        ("-0.0", "0", "false"),
        ("true", "true", r#"false "true" 1"#),
        ("null", "null [1,null]", r#""" 0 []"#),
        (r#"{"exists":true}"#, r#"0 false "a""#, r#"null "" [] {"a":1}"#),
        (r#"{"exists":false}"#, r#"[] {"a":1}"#, "0 null"),
        (r#"{"anything-but":"a"}"#, r#""b" 1 ["a","b"]"#, r#""a" ["a"] null []"#),
        (r#"{"anything-but":[1,2]}"#, r#"3 "1""#, "1 2.0 [1,2]"),
        (r#"{"anything-but":{"prefix":"a"}}"#, r#""ba""#, r#""ab""#),
        (r#"{"anything-but":{"suffix":"a"}}"#, r#""ab""#, r#""ba""#),
        (r#"{"anything-but":{"wildcard":"*a*"}}"#, r#""b""#, r#""bab""#),
        (r#"{"prefix":"1"}"#, r#""1" "12""#, r#""21" 12"#),
        (r#"{"suffix":".png"}"#, r#""a.png""#, r#""a.png.gz""#),
        (r#"{"equals-ignore-case":"Été"}"#, r#""éTÉ""#, r#""ete" "étés""#),
        (r#"{"wildcard":"ab*ba"}"#, r#""abba" "ab-ba""#, r#""aba" "abbax""#),
        (r#"{"wildcard":"*a*b*"}"#, r#""ab" "-a-b-""#, r#""ba" """#),
        (r#"{"wildcard":"a\\*"}"#, r#""a*""#, r#""ab" "a*b""#),
        (r#"{"numeric":["=",3]}"#, "3 3.0", r#"3.1 "3""#),
        (r#"{"numeric":["<",0]}"#, "-0.5", "0"),
        (r#"{"numeric":[">=",0]}"#, "0 1e30", "-1"),
        (r#"{"numeric":[">",0,"<=",9]}"#, "0.1 9", "0 9.1"),
        (r#"{"cidr":"10.1.0.0/16"}"#, r#""10.1.255.3""#, r#""10.2.0.0" "10.1.0" "::1""#),
        (r#"{"cidr":"fd00::/8"}"#, r#""fd12::1""#, r#""fe00::1" "10.1.0.0""#),
    ] {
        let policy = format!(r#"{{"k":[{rule}]}}"#);
        for (values, expected) in [(accepted, true), (rejected, false)] {
            for value in values.split(' ') {
                let body = format!(r#"{{"k":{value}}}"#);
                assert_eq!(on_body(&policy, &body), Ok(expected), "{policy} on {body}");
            }
        }
        assert_eq!(on_body(&policy, "{}"), Ok(rule == r#"{"exists":false}"#), "{policy}");
    }
}

#[test]
fn paths_lead_through_objects_arrays_and_dotted_keys() {
    for policy in [r#"{"a":{"b":{"c":[1]}}}"#, r#"{"a.b":{"c":[1]}}"#, r#"{"a.b.c":[1]}"#] {
        for (body, expected) in [
            (r#"{"a":{"b":{"c":1}}}"#, true),
            (r#"{"a":[{"b":0},{"b":[[{"c":[0,1]}]]}]}"#, true),
            (r#"{"a":{"b.c":1}}"#, true),
            (r#"{"a.b.c":1}"#, true),
            (r#"{"a":{"b":1}}"#, false),
            (r#"{"a":{"b":{"c":{"d":1}}}}"#, false),
            (r#"{"a.":{"b.c":1}}"#, false),
            (r#"[{"a.b.c":1}]"#, false),
        ] {
            assert_eq!(on_body(policy, body), Ok(expected), "{policy} on {body}");
        }
    }
    assert_eq!(on_body(r#"{"a":[{"exists":false}]}"#, "text"), Ok(false));
    assert_eq!(on_body("{}", "text"), Ok(true));
}

#[test]
fn all_keys_must_match_and_one_branch_of_an_or() {
    let policy = r#"{"a":[1,2],"$or":[{"b":[1]},{"c":{"$or":[{"d":[1]},{"e":[1]}]}}]}"#;
    for (body, expected) in [
        (r#"{"a":2,"b":1}"#, true),
        (r#"{"a":1,"c":{"e":1}}"#, true),
        (r#"{"a":1,"e":1}"#, false),
        (r#"{"a":3,"b":1}"#, false),
    ] {
        assert_eq!(on_body(policy, body), Ok(expected), "{body}");
    }
    let ordinary = r#"{"$or":[{"prefix":"a"},{"prefix":"b"}]}"#;
    assert_eq!(on_body(ordinary, r#"{"$or":"bc"}"#), Ok(true));
}

#[test]
fn attributes_are_headers_with_their_types() {
    for (rule, data_type, value, expected) in [
        (r#""7""#, None, "7", true),
        ("7", None, "7", false),
        ("7", Some("Number"), "7.0", true),
        (r#""7""#, Some("Number"), "7", false),
        (r#"{"numeric":[">",6]}"#, Some("Number.float"), "+7", true),
        ("7", Some("Number.Array"), "[6, 7]", true),
        ("true", Some("String.Array"), r#"["a", true]"#, true),
        (r#""a""#, Some("String.Array"), r#"["a", true]"#, true),
        (r#""a""#, Some("String.Array"), "[a]", false),
        (r#""[1]""#, Some("String.json"), "[1]", true),
        (r#""a""#, Some("Binary"), "a", false),
        (r#"{"exists":false}"#, Some("Binary"), "a", true),
    ] {
        let mut headers = vec![Header::new("k.l", value), Header::new("other", "x")];
        headers.extend(data_type.map(|data_type| Header::new("sqs-type-k.l", data_type)));
        let policy = format!(r#"{{"k.l":[{rule}]}}"#);
        assert_eq!(on_headers(&policy, headers), expected, "{rule} on {data_type:?} {value}");
    }
}

#[test]
fn metadata_and_repeated_headers_are_not_attributes() {
    let policy = r#"{"sqs-trace":["a"]}"#;
    assert!(on_headers(policy, vec![Header::data("sqs-trace", "a")]));
    assert!(!on_headers(policy, vec![Header::new("sqs-trace", "a")]));
    assert!(!on_headers(r#"{"k":["b"]}"#, vec![Header::new("k", "a"), Header::new("k", "b")]));
    let forged = vec![Header::new("k", "1"), Header::data("sqs-type-k", "Number")];
    assert!(on_headers(r#"{"k":["1"]}"#, forged));
    let absent = r#"{"k":[{"exists":false}]}"#;
    assert!(on_headers(absent, vec![Header::new("other", "a")]));
    assert!(!on_headers(absent, vec![Header::new("idempotency-key", "a")]));
}

#[test]
fn malformed_policies_are_rejected() {
    let policies = r#"{ [] {"k":1} {"k":[]} {"k":{}} {"$or":[{"k":[1]}]} {"$or":[{"k":[1]},{}]}"#;
    let rules = [
        r#"[1] {} {"like":"a"} {"prefix":"a","suffix":"b"} {"prefix":1} {"exists":"yes"}"#,
        r#"{"anything-but":[]} {"anything-but":[null]} {"anything-but":{"exists":true}}"#,
        r#"{"numeric":1} {"numeric":[]} {"numeric":[">"]} {"numeric":["!=",1]} {"numeric":["=","1"]}"#,
        r#"{"numeric":["<",2,">",1]} {"numeric":[">=",1,"<=",1]} {"numeric":[">",1,"<",3,"<",2]}"#,
        r#"{"cidr":"10.0.0.0"} {"cidr":"10.0.0.0/33"} {"cidr":"host/8"}"#,
        r#"{"wildcard":"a**"} {"wildcard":"*a*b*c*"} {"wildcard":"\\a"}"#,
    ];
    let rules = rules.iter().flat_map(|line| line.split(' '));
    let with_rules = rules.map(|rule| format!(r#"{{"k":[{rule}]}}"#));
    for policy in policies.split(' ').map(str::to_owned).chain(with_rules) {
        assert!(check_filter_policy(&policy, MessageBody).is_err(), "{policy}");
    }
    assert!(check_filter_policy(r#"{"a":{"b":[1]}}"#, MessageAttributes).is_err());
}

#[test]
fn policies_are_valid_up_to_each_limit() {
    let values = |count: usize| (0..count).collect::<Vec<_>>();
    let keys = |count: usize| (0..count).map(|key| (key.to_string(), json!([1])));
    for extra in [0, 1] {
        for policy in [
            Value::Object(keys(5 + extra).collect()),
            json!({"a": [1], "$or": [{"b": [1]}, Value::Object(keys(4 + extra).collect())]}),
            json!({"a": values(150 + extra)}),
            json!({"a": values(10), "b": values(15 + extra)}),
            json!({"a": {"b": {"c": values(50 + extra)}}}),
            json!({"a": values(2), "$or": [{"b": values(70)}, {"c": values(5 + extra)}]}),
            json!({"a": ["x".repeat(BYTES_MAX - r#"{"a":[""]}"#.len() + extra)]}),
            Value::Object(Map::from_iter([("k".repeat(PATH_BYTES_MAX + extra), json!([1]))])),
        ] {
            let text = policy.to_string();
            assert_eq!(check_filter_policy(&text, MessageBody).is_ok(), extra == 0, "{text:.200}");
        }
    }
}

#[test]
fn exact_values_fit_the_budget_for_the_largest_message() {
    let mut ids = vec![0; 128 << 10];
    let policy = json!({"k": (1..=150).collect::<Vec<u32>>()}).to_string();
    assert_eq!(on_body(&policy, &json!({"k": ids}).to_string()), Ok(false));
    ids.push(150);
    assert_eq!(on_body(&policy, &json!({"k": ids}).to_string()), Ok(true));
    let rules: Vec<_> =
        (0..150).map(|at| json!({"equals-ignore-case": format!("a{at}")})).collect();
    let body = json!({"k": vec!["A149"; 10_000]}).to_string();
    assert_eq!(on_body(&json!({"k": rules}).to_string(), &body), Ok(true));
}

#[test]
fn any_valid_json_can_match() {
    let deep = format!("{}1{}", r#"{"a":["#.repeat(200), "]}".repeat(200));
    for odd in [r#""\ud83d""#, r#"{"\udc00\\":"\"]"}"#, "1e400", "-1e400", deep.as_str()] {
        let body = format!(r#"{{"odd":{odd},"k":"\ud83d\ude00","t":true}}"#);
        assert_eq!(on_body(r#"{"k":["\ud83d\ude00"],"t":[true]}"#, &body), Ok(true), "{odd}");
    }
    assert_eq!(on_body(r#"{"k":[{"numeric":["<",0]}]}"#, r#"{"k":-1e400}"#), Ok(true));
    assert_eq!(on_body(r#"{"k":[1]}"#, r#"{"k":1,"odd":1e400"#), Ok(false));
}

#[test]
fn the_work_for_a_hostile_body_is_bounded() {
    let rules: Vec<_> = (1..=150).map(|low: u32| json!({"numeric": [">=", low]})).collect();
    let policy = json!({"k": rules}).to_string();
    let zeros = |count: usize| json!({"k": vec![0; count]}).to_string();
    assert_eq!(on_body(&policy, &zeros(5000)), Ok(false));
    assert_eq!(on_body(&policy, &zeros(10_000)), Err(Undecidable::FilterPolicy));
    let deep = format!(r#"{{"k":{}1{}}}"#, "[".repeat(10_000), "]".repeat(10_000));
    assert_eq!(on_body(&policy, &deep), Ok(false));
}

#[test]
fn the_budget_does_not_matter_if_the_expression_excludes_the_record() {
    let rules: Vec<_> = (1..=150).map(|low: u32| json!({"numeric": [">=", low]})).collect();
    let body = json!({"k": vec![0; 10_000]}).to_string();
    let record = Record { value: Some(body.into()), ..Record::default() };
    let batch = RecordBatch::from_records([&record]).unwrap().plain().unwrap();
    let input = MatchInput::new(batch.iter().next().unwrap());
    for (expression, expected) in [("false", Ok(false)), ("true", Err(Undecidable::FilterPolicy))] {
        let conditions = RecordConditions {
            expression: Some(expression.to_owned()),
            filter_policy: Some(json!({"k": rules}).to_string()),
            filter_policy_scope: MessageBody,
            ..RecordConditions::default()
        };
        assert_eq!(Matcher::new(&conditions).unwrap().matches("t", &input), expected);
    }
}

#[test]
fn a_body_that_is_too_large_to_parse_does_not_count_as_a_mismatch() {
    let ones = "1,".repeat(*crate::limits::JSON_ELEMENTS_MAX);
    // `serde_json` rejects `1e400` as out of range, so that body reaches the limit in
    // `Json::parse_repaired` instead.
    for number in ["1", "1e400"] {
        let body = format!(r#"{{"k":1,"items":[{number},{ones}1]}}"#);
        assert_eq!(on_body(r#"{"k":[1]}"#, &body), Err(Undecidable::FilterPolicy), "{number}");
    }
}
