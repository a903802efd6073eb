//! Text input with a byte order mark, or in UTF-16, and binary files.

use logmill_tests::{Broker, http};

use crate::PROGRAM;

/// Encodes text as Windows PowerShell does.
fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[tokio::test]
async fn produce_ignores_a_utf8_bom_and_names_utf16() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    for (format, line) in [("lines", "1\n"), ("ndjson", "2\n"), ("record", "{\"value\":\"3\"}\n")] {
        let args = ["produce", "t", "--file", "-", "--format", format];
        broker.logmill_with_stdin(&args, format!("\u{feff}{line}").as_bytes()).await.ok();
        broker.logmill_with_stdin(&args, &utf16(line)).await.rejected(1, "encoded as UTF-16");
    }
    assert_eq!(broker.values("t").await, ["1", "2", "3"]);
}

#[tokio::test]
async fn produce_rejects_a_binary_file_before_it_sends_a_line() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let args = ["produce", "t", "--file", file.path().to_str().unwrap()];
    for (content, line) in [
        (&b"PAR1\x15\x04\x15\n\x15\nL\x15\0\x12\0\0PAR1"[..], 3),
        (b"\x1f\x8b\x08\0\n", 1),
        (b"%PDF-1.7\n%\xe2\xe3\xcf\xd3\n", 2),
    ] {
        let error = format!("line {line} is not UTF-8 text");
        std::fs::write(&file, content).unwrap();
        broker.logmill(&args).await.rejected(1, &error);
        broker
            .logmill_with_stdin(&["produce", "t", "--file", "-"], content)
            .await
            .rejected(1, &error);
    }
    let any_bytes = ["produce", "t", "--file", "-", "--format", "lines"];
    broker.logmill_with_stdin(&any_bytes, b"a\0\n").await.ok();
    assert_eq!(broker.values("t").await, ["a\0"]);
}

#[tokio::test]
async fn http_ignores_a_utf8_bom_and_names_utf16() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let bearer = format!("Bearer {}", broker.token());
    let event = r#"{"specversion":"1.0","id":"1","source":"s","type":"t","data":2}"#;
    for (kind, body) in
        [("application/x-ndjson", r#"{"value":"1"}"#), ("application/cloudevents+json", event)]
    {
        let headers = [("authorization", bearer.as_str()), ("content-type", kind)];
        let request = "POST /topics/t/records";
        let marked = format!("\u{feff}{body}");
        let response = http(&broker, request, &headers, marked.as_bytes()).await;
        assert_eq!(response.status, 200, "{response:?}");
        http(&broker, request, &headers, &utf16(body)).await.rejected(400, "encoded as UTF-16");
    }
    assert_eq!(broker.values("t").await, ["1", "2"]);
}
