//! Tests the features and limits of expressions.

use std::time::{Duration, Instant};

use logmill_model::{Header, PlainBatch, Record, RecordBatch};

use super::*;

/// Many times what two passes over a record of these tests take.
const SOON: Duration = Duration::from_secs(30);

fn batch(key: Option<&str>, value: &str, headers: &[(&str, &str)]) -> PlainBatch {
    let record = Record {
        key: key.map(|key| key.to_owned().into()),
        value: Some(value.to_owned().into()),
        headers: headers
            .iter()
            .map(|(name, value)| Header::new(*name, value.to_string()))
            .collect(),
        ..Record::default()
    };
    RecordBatch::from_records(&[record]).unwrap().plain().unwrap()
}

fn result(source: &str, batch: &PlainBatch) -> Result<bool, Undecidable> {
    let expression = Expression::new(source).unwrap_or_else(|why| panic!("{source}: {why}"));
    expression.matches("orders", &MatchInput::new(batch.iter().next().unwrap()))
}

#[test]
fn an_expression_sees_key_headers_value_and_topic() {
    let value = r#"{"amount": 12, "price": 1.5, "big": 18446744073709551615, "ok": true, "items":
                   [{"sku": "a", "n": 2}, {"sku": "b", "n": 9}], "to": null, "kind": "created"}"#;
    let order = batch(Some("eu.7"), value, &[("trace", "1"), ("trace", "2"), ("x-id", "é")]);
    for is_true in [
        "key == 'eu.7' && topic == 'orders'",
        "key.startsWith('eu.') && key.endsWith('7') && key.contains('.') && size(key) == 4",
        "headers.trace == '1' && headers['x-id'] == 'é' && !has(headers.other)",
        "'trace' in headers",
        "value.amount > 10 && value.amount + 1 == 13 && value.price * 2.0 == 3.0",
        "value.kind in ['created', 'deleted'] && value.ok && value.to == null",
        "value.items.exists(it, it.n > 5) && value.items.all(it, it.n > 1)",
        "value.items.exists_one(it, it.sku == 'a') && value.items[1].sku == 'b'",
        "value.items.exists(a, value.items.exists(b, a.n < b.n))",
        "value.big > 5u && has(value.to) && !has(value.none)",
        "value.none == 1 || value.ok",
        "value.ok ? int('7') == 7 : false",
    ] {
        assert_eq!(result(is_true, &order), Ok(true), "{is_true}");
        assert_eq!(result(&format!("!({is_true})"), &order), Ok(false), "{is_true}");
    }
    let other = batch(None, "not JSON", &[]);
    assert_eq!(result("key == null && value != null && size(headers) == 0", &other), Ok(true));
}

#[test]
fn fields_are_the_headers_of_the_application_with_their_types() {
    let headers = vec![
        Header::new("n", "-1"),
        Header::new("sqs-type-n", "Number"),
        Header::new("yes", "true"),
        Header::new("sqs-type-yes", "String.boolean"),
        Header::new("s", "1"),
        Header::data("sqs-type-s", "Number"),
        Header::null("void"),
        Header::new(Header::AMQP_OPAQUE, "list"),
        Header::new(Header::AMQP_EXCHANGE, "x"),
        Header::new("ttl", "5"),
    ];
    let record = Record { headers, ..Record::default() };
    let batch = RecordBatch::from_records(&[record]).unwrap().plain().unwrap();
    for is_true in [
        "fields.n == -1 && fields.yes == true && fields.s == '1'",
        "!(fields.n == '-1' || fields.s == 1 || fields['void'] == '')",
        "'void' in fields && 'list' in fields && 'sqs-type-s' in fields && size(fields) == 6",
    ] {
        assert_eq!(result(is_true, &batch), Ok(true), "{is_true}");
    }
}

#[test]
fn results_do_not_depend_on_how_a_number_is_spelled() {
    for price in ["450", "450.0", "4.5e2"] {
        let order = batch(
            None,
            &format!(r#"{{"price": {price}, "count": 2, "id": 9007199254740993}}"#),
            &[],
        );
        for source in [
            "value.price * value.count > 800 && value.price * 1.2 > 500.0",
            "value.price + 0.5 == 450.5 && value.price - 500u == -50.0 && -value.price < 0",
            "value.price / 4 == 112.5 && value.price / 4.0 == 112.5 && int(value.price / 4) == 112",
            "value.price % 7 == 2 && value.price % 7.0 == 2 && double(value.price) * 2 == 900",
            "value.price in [450] && value.price in [450.0] && string(value.price) == '450'",
            "value.id == 9007199254740993 && value.id != 9007199254740992.0",
            "value.id * 1.0 - 1 == 9007199254740992 && value.id * value.id > 1e31",
        ] {
            assert_eq!(result(source, &order), Ok(true), "{price}: {source}");
        }
    }
}

#[test]
fn large_whole_numbers_are_exact_in_every_spelling() {
    for id in
        ["9007199254740993", "9007199254740993.0", "9.007199254740993e15", "90071992547409930E-1"]
    {
        let value = format!(
            r#"{{"a\"1": ["2\\", true, -3, 4.5e-1, 1e19], "id": {id}, "minus": -{id},
                "max": 18446744073709551615.0, "above": 18446744073709551616,
                "min": -9223372036854775808, "below": -9223372036854775809}}"#
        );
        let order = batch(None, &value, &[]);
        for source in [
            "value.id == 9007199254740993 && value.id != 9007199254740992",
            "topic != 'é' && value.id == 9007199254740993.0 && value.id in [9.007199254740993e15]",
            "value.minus == -9007199254740993 && value.minus == -9007199254740993.0",
            "value.max == 18446744073709551615u && value.max < value.above",
            "value.below < value.min && -value.min == 9223372036854775808u && -value.max < 0",
            "int(value.max / 10) == 1844674407370955161",
        ] {
            assert_eq!(result(source, &order), Ok(true), "{id}: {source}");
        }
    }
}

#[test]
fn a_missing_field_null_and_a_tombstone_are_no_match() {
    let tombstone = RecordBatch::from_records(&[Record::default()]).unwrap().plain().unwrap();
    let values = ["{}", r#"{"a": null}"#, "null"].map(|value| batch(None, value, &[]));
    for source in [
        "value.a",
        "value.a > 1",
        "1 < -value.a * 2",
        "value.a.b == 1",
        "has(value.a.b)",
        "value.a[0] == 1",
        "value['a'] >= 'x'",
        "'x' in value.a",
        "value.a in headers",
        "headers[value.a] == 'x'",
        "size(value.a) > 0",
        "int(value.a) > 0",
        "string(value.a) == 'x'",
        "value.a.startsWith('x')",
        "value.a.exists(item, item > 1)",
        "value.a ? true : true",
        "key.startsWith('x')",
        "headers['a'] == 'b'",
        "[1][3] == 1",
    ] {
        for record in values.iter().chain([&tombstone]) {
            assert_eq!(result(source, record), Ok(false), "{source}");
            assert_eq!(result(&format!("!({source})"), record), Ok(false), "!({source})");
        }
    }
    assert_eq!(result("value == null", &tombstone), Ok(true));
}

#[test]
fn an_undecidable_record_has_its_cause() {
    let order = r#"{"amount": "2500", "n": 12, "items": [{"n": "1"}]}"#;
    for (source, value, expected) in [
        (
            "value.amount > 1000",
            order,
            "value.amount: wrong type: > does not apply to string and int",
        ),
        ("value.amount * value.n > 1", order, "value.amount, value.n: wrong type: * does not"),
        ("value.items[0].n > 1", order, "value.items[].n: wrong type"),
        ("value.amount.cents > 1", order, "wrong type: string has no fields"),
        ("value.amount", order, "value.amount: wrong type: expected bool, got string"),
        ("value.n.exists(item, true)", order, "expected a list or a map, got int"),
        ("value.amount in value.n", order, "expected a list or a map, got int"),
        ("value.n / 0 == 1", order, "division by zero"),
        ("int(value) > 1", r#""many""#, "value: int: "),
        ("value.amount > 1000", "[2500]", "value.amount: wrong type"),
        ("value.amount > 1000", "<xml/>", "the value is not JSON"),
        ("value.amount > 1000", r#"{"amount": 2500"#, "the value is not JSON"),
        ("has(value.amount)", "", "the value is not JSON"),
        ("value == 'text'", "text", "the value is not JSON"),
    ] {
        let why = result(source, &batch(None, value, &[])).expect_err(source).to_string();
        assert!(why.contains(expected), "{source}: {why}");
    }
}

#[test]
fn a_record_is_undecidable_only_if_the_wrong_field_could_make_it_match() {
    let value =
        r#"{"bad": "7", "n": 7, "mixed": [{"n": "7"}, {}, {"n": 1}], "partial": [{}, {"n": 7}]}"#;
    let record = batch(None, value, &[]);
    for (source, expected) in [
        ("BAD || MISSING", None),
        ("MISSING || BAD", None),
        ("BAD || value.n < 5", None),
        ("BAD && value.n > 5", None),
        ("!(BAD && MISSING)", None),
        ("(BAD || MISSING) == true", None),
        ("BAD ? true : false", None),
        ("BAD || value.n > 5", Some(true)),
        ("BAD && value.n < 5", Some(false)),
        ("BAD && MISSING", Some(false)),
        ("MISSING && BAD", Some(false)),
        ("!(BAD || MISSING)", Some(false)),
        ("value.n > 5 ? true : BAD", Some(true)),
        ("value.mixed.exists(item, item.n > 5)", None),
        ("value.mixed.exists(item, item.n > 0)", Some(true)),
        ("value.mixed.all(item, item.n > 0)", Some(false)),
        ("value.mixed.exists_one(item, has(item.n) && (item.n > 0 || item.m > 0))", None),
        ("value.partial.exists(item, item.n > 5)", Some(true)),
        ("value.partial.exists(item, item.n > 9)", Some(false)),
    ] {
        let source = source.replace("BAD", "value.bad > 5").replace("MISSING", "value.none > 5");
        assert_eq!(result(&source, &record).ok(), expected, "{source}");
    }
    let text = batch(Some("k"), "text", &[]);
    assert_eq!(result("value.n > 5 || key == 'k'", &text), Ok(true));
    assert_eq!(result("value.n > 5 && key == 'other'", &text), Ok(false));
}

#[test]
fn a_field_that_the_parser_rejects_matters_only_to_an_expression_that_reads_it() {
    let nested = |depth, core| format!("{}{core}{}", "[".repeat(depth), "]".repeat(depth));
    for other in [nested(130, 1), nested(100_000, 1), r#""\ud800""#.to_owned(), "1e999".to_owned()]
    {
        let record = batch(None, &format!(r#"{{"other": {other}, "a": [9], "b": [9]}}"#), &[]);
        assert_eq!(result("value.a[0] > 5 && value.a == value.b", &record), Ok(true));
        assert_eq!(result("value.a[0] < 5", &record), Ok(false));
    }

    let value = format!(r#"{{"a": {}, "b": [{}]}}"#, nested(130, 1), nested(129, 2));
    let record = batch(None, &value, &[]);
    assert_eq!(result("size(value.a) == 1", &record), Ok(true));
    for source in ["value.a == value.b", "value.a[0] in value.b"] {
        let why = result(source, &record).expect_err(source).to_string();
        assert!(why.contains("nested too deeply"), "{source}: {why}");
    }
}

#[test]
fn a_header_that_is_not_text_can_be_searched_for_text() {
    let record =
        Record { headers: vec![Header::new("h", b"eu\xff1".to_vec())], ..Record::default() };
    let record = RecordBatch::from_records(&[record]).unwrap().plain().unwrap();
    let source =
        "headers.h.startsWith('eu') && headers.h.endsWith('1') && !headers.h.contains('x')";
    assert_eq!(result(source, &record), Ok(true));
}

#[test]
fn an_invalid_expression_is_rejected_with_position_and_reason() {
    for (source, expected) in [
        ("", "1:1"),
        ("value.amount = 3", "1:14: "),
        ("value.amount > 3 &&\n  valeu.x == 1", "2:3: unknown name valeu"),
        ("key.matches('a+')", "unknown function matches"),
        ("key", "must be true or false"),
        ("1 + 1", "must be true or false"),
        ("value.map(x, x + x) == []", "map and filter are not available"),
        ("size([value, value]) == 2", "a list must contain only constants"),
        ("{'a': value} == value", "cannot create maps"),
        ("Order{a: 1} == value", "cannot create maps"),
        ("@has_time", "1:1"),
    ] {
        let why = Expression::new(source).expect_err(source).to_string();
        assert!(why.contains(expected), "{source}: {why}");
    }
    assert!(Expression::new(&format!("key == '{}'", "a".repeat(5000))).is_err());
}

#[test]
fn a_value_with_a_large_text_is_parsed() {
    let text = format!("{{\"n\": 1, \"text\": \"{}\"}}", "a".repeat(4 << 20));
    assert_eq!(result("value.n == 1", &batch(None, &text, &[])), Ok(true));
}

#[test]
fn a_value_that_is_too_large_to_parse_does_not_count_as_a_mismatch() {
    let ones = "1,".repeat(*crate::limits::JSON_ELEMENTS_MAX + 1);
    let list = batch(Some("k"), &format!("[{ones}1]"), &[]);
    assert_eq!(result("value[0] == 1", &list), Err(TooCostly.into()));
    assert_eq!(result("key == 'k'", &list), Ok(true));
    assert_eq!(result("value[0] == 1 || key == 'k'", &list), Ok(true));
}

#[test]
fn one_pass_over_a_large_record_succeeds_and_a_pass_per_item_does_not() {
    let items = vec![r#"{"sku": "chair", "tags": ["a", "b"]}"#; 20_000].join(",");
    let text = "a".repeat(200_000);
    let value = format!(
        r#"{{"wanted": "desk", "text": "{text}", "items": [{items}, {{"sku": "desk", "tags": ["c"]}}]}}"#
    );
    let order = batch(None, &value, &[]);
    for (condition, expected) in [
        ("item.sku == 'desk'", Ok(true)),
        ("item.sku == value.wanted", Ok(true)),
        ("item.tags.exists(tag, tag == 'c')", Ok(true)),
        ("size(value.items) > 1 && 'text' in value && item.sku.startsWith('d')", Ok(true)),
        ("value.items.exists(other, other.sku == 'none')", Err(TooCostly.into())),
        ("value.items != value.items", Err(TooCostly.into())),
        ("item.sku in ['desk'] && item.tags[0] in item.tags && value.items != null", Ok(true)),
        ("value in [1]", Err(TooCostly.into())),
        ("size(item) == value", Err(TooCostly.into())),
        ("value.text < 1", Err(TooCostly.into())),
        ("item.sku in value.items", Err(TooCostly.into())),
        ("!value.text.startsWith(value.text)", Err(TooCostly.into())),
    ] {
        assert_eq!(
            result(&format!("value.items.exists(item, {condition})"), &order),
            expected,
            "{condition}"
        );
    }
}

#[test]
fn one_pass_succeeds_however_many_constants_it_compares_each_item_with() {
    let constants: Vec<String> = (1..=700).map(|number| number.to_string()).collect();
    let source = format!("value.exists(item, item in [1e3, {}])", constants.join(","));
    let items = batch(None, &format!("[{}700]", "0,".repeat(150_000)), &[]);
    assert_eq!(result(&source, &items), Ok(true));
}

#[test]
fn a_list_has_the_same_members_inside_a_loop_as_outside() {
    let lists = ["[]", "['a', -1, 2u, true, 18446744073709551615u]", "[2.0, 0.5, null]", "[b'a']"];
    let items = [
        r#""a""#,
        r#""2""#,
        "-1",
        "2.0",
        "0.5",
        "18446744073709551615",
        "true",
        "false",
        "null",
        "[2]",
        "{}",
    ];
    for list in lists {
        for item in items {
            let record = batch(None, &format!("[{item}]"), &[]);
            let outside = result(&format!("value[0] in {list}"), &record);
            let inside = result(&format!("value.exists(item, item in {list})"), &record);
            assert!(outside.is_ok(), "{item} in {list}: {outside:?}");
            assert_eq!(inside, outside, "{item} in {list}");
        }
    }
    let two = batch(None, "[2]", &[]);
    let source = "value.all(item, double(item) in [2] && uint(item) in [2] && !(item in [3]))";
    assert_eq!(result(source, &two), Ok(true));
}

/// Each of these would overflow the stack, or take hours, if nothing bounded it.
#[test]
fn a_hostile_expression_is_rejected_or_terminates_quickly() {
    let items = vec!["1"; 20_000].join(",");
    let list = format!("[{items}]");
    let text = format!("\"{}\"", "a".repeat(1_000_000));
    let batches = [batch(Some("k"), &list, &[]), batch(Some("k"), &text, &[])];
    let ones = vec!["1"; 200].join(",");
    let hostile = [
        "value.all(a, value.all(b, value.all(c, a == b)))".to_owned(),
        "value.all(a, value.exists(b, a != b) || true)".to_owned(),
        "value.exists(a, value.exists_one(b, b == 2))".to_owned(),
        "value.all(a, value == value)".to_owned(),
        "value.exists(a, 1 == value)".to_owned(),
        "value.exists(a, value[0.5] == 1)".to_owned(),
        "value in value".to_owned(),
        format!("{}true", "value == value && ".repeat(160)),
        format!("{}false", "value < value || ".repeat(160)),
        format!("{}true", "value.contains(value) && ".repeat(100)),
        format!("[{ones}].all(a, [{ones}].all(b, [{ones}].all(c, [{ones}].all(d, true))))"),
        format!("1{} > 0", " + 1".repeat(700)),
        format!("{}true", "!".repeat(3000)),
        format!("{}1 < 0", "-".repeat(3000)),
        format!("{}true{}", "(".repeat(1500), ")".repeat(1500)),
        format!("value{} == 1", ".a".repeat(1500)),
        format!("value{} == 1", "[0]".repeat(1000)),
        "[".repeat(3000),
        "(".repeat(3000),
        "a?".repeat(1500),
        format!("{}true", "true ? ".repeat(400)),
        format!("{}true", "true ? true : ".repeat(200)),
        "value.exists(a, ".repeat(190),
        format!("{}true{}", "value.all(a, ".repeat(30), ")".repeat(30)),
        "'".repeat(3001),
        "\u{0}\u{feff}🦀".repeat(300),
    ];
    for source in hostile {
        let shown = source.chars().take(50).collect::<String>();
        let started = Instant::now();
        let compiled = Expression::new(&source);
        assert!(started.elapsed() < SOON, "{shown}: {compiled:?}");
        let Ok(expression) = compiled else { continue };
        for batch in &batches {
            let input = MatchInput::new(batch.iter().next().unwrap());
            input.value().unwrap();
            let started = Instant::now();
            let result = expression.matches("t", &input);
            assert!(started.elapsed() < SOON, "{shown}: {result:?}");
        }
    }
}

#[test]
fn both_integer_conversions_truncate_the_exact_quotient() {
    let record = batch(None, r#"{"x": 9007199254740993}"#, &[]);
    for function in ["int", "uint"] {
        let source = format!("{function}(value.x * 3 / 2) == 13510798882111489");
        assert_eq!(result(&source, &record), Ok(true), "{source}");
    }
}

#[test]
fn a_long_loop_yields_its_core() {
    thread_local!(static YIELDS: std::cell::Cell<u32> = const { std::cell::Cell::new(0) });
    cost::yield_with(|| YIELDS.set(YIELDS.get() + 1));
    let zeros = batch(None, &format!("[{}0]", "0,".repeat(1000)), &[]);
    assert!(matches!(result("value.all(n, n == 0)", &zeros), Ok(true)));
    assert!(YIELDS.get() >= 10, "{}", YIELDS.get());
}
