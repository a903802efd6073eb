//! Input files as users save them, binary files, and control characters in the output.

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
    for (format, line) in [("text", "1\n"), ("ndjson", "2\n"), ("record", "{\"value\":\"3\"}\n")] {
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

#[tokio::test]
async fn produce_reads_files_as_they_are_saved_or_names_the_flag_for_them() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let produce = async |flags: &str, content: &str| {
        let args = Vec::from_iter("produce t --file -".split(' ').chain(flags.split_whitespace()));
        broker.logmill_with_stdin(&args, content.as_bytes()).await
    };
    let (array, table) = ("[\r\n  {\r\n    \"id\": \"1\"\r\n  }\r\n]\r\n", "id;name\r\n2;Ada\r\n");
    produce("", array).await.rejected(1, "--format json");
    produce("--format csv", table).await.rejected(1, "--delimiter ';'");

    produce("", "ada\r\n\r\n").await.ok();
    produce("--format lines", "bob\r\n").await.ok();
    produce("--format json --key-from /id", array).await.ok();
    produce("--format csv --delimiter ; --key-from /id", table).await.ok();
    let short = produce("--format csv --value-from /b", "a,b\n1,x\n2\n").await;
    short.rejected(1, "names; 1 record was produced before it");
    let expected = ["ada", "bob\r", r#"{"id":"1"}"#, r#"{"id":"2","name":"Ada"}"#, "x"];
    assert_eq!(broker.values("t").await, expected);
}

#[tokio::test]
async fn export_escapes_what_a_terminal_would_interpret() {
    let broker = Broker::start(PROGRAM).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    // The queue's name is printed in the file, and the virtual host's in a note.
    let definitions = r#"{"queues":[
        {"name":"a\u009b2J\u202e","vhost":"/","durable":true,"auto_delete":false,"arguments":{}},
        {"name":"b","vhost":"\u009b2J\u202e","durable":true,"auto_delete":false,"arguments":{}}]}"#;
    std::fs::write(&file, definitions).unwrap();
    let result =
        broker.logmill(&["export", "--rabbitmq", file.path().to_str().unwrap()]).await.ok();
    let printed = format!("{}{}", result.stdout, result.stderr);
    assert!(printed.contains("2J") && !printed.contains(['\u{9b}', '\u{202e}']), "{printed:?}");
}
