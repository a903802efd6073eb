//! Invalid input: each kind has a clear error and the right exit code, and changes nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use logmill_client::{AuditQuery, Record, RecordBatch, ops};
use logmill_tests::{Broker, DataDir, RawConnection, RawStream, Setup, encoded, read_all, record};
use logmill_wire::{
    Accepts, ErrorCode, Fault, Frame, Message as _, Produce, ProduceOpen, StreamKind,
};

use crate::PROGRAM;

/// The broker's state, to check that it is unchanged. It omits the two audit commits of each rejected change.
async fn snapshot(broker: &Broker) -> String {
    let admin = broker.admin().await;
    let status = admin.status().await.unwrap();
    let query = AuditQuery { max: AuditQuery::MAX, ..AuditQuery::default() };
    let entries = admin.call(ops::AuditLs(query)).await.unwrap();
    let rejected = entries.iter().filter(|entry| entry.result != "ok").count() as u64;
    let commits = status.durable_csn - 2 * rejected;
    let modules = broker.data().path().join("modules");
    let modules = std::fs::read_dir(modules).map_or(0, Iterator::count);
    format!("{commits} {:?} {:?} {modules} modules", status.topics, status.deployments)
}

/// A broker with one record in its topic `t`.
async fn broker_with_a_record() -> Broker {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.run("produce t first").await.ok();
    broker
}

#[tokio::test]
async fn invalid_requests_are_rejected_and_change_nothing() {
    let broker = broker_with_a_record().await;
    let before = snapshot(&broker).await;
    for (line, code, message) in [
        ("produce nosuch v", 1, "topic nosuch does not exist"),
        ("consume nosuch", 1, "topic nosuch does not exist"),
        ("topic describe nosuch", 1, "topic nosuch does not exist"),
        ("topic delete nosuch --yes", 1, "topic nosuch does not exist"),
        ("topic create t", 1, "topic t already exists"),
        ("topic create u --partitions 0", 1, "partition count must be between 1 and 4096"),
        ("topic create a/b", 2, "invalid topic name \"a/b\""),
        ("topic create _catalog", 2, "invalid topic name \"_catalog\""),
        ("produce _cursors v", 2, "invalid topic name \"_cursors\""),
        ("produce t v --partition 1", 1, "partition 1"),
        ("produce t v --header dlq-reason=x", 1, "dlq-reason"),
        ("produce t v --header logmill-x=x", 1, "logmill-x"),
        ("consume t --from 99", 1, "offset out of range: requested 99, valid range is 0 to 1"),
        ("consume t --partition 7", 1, "partition"),
        ("consume t --from @yesterday", 2, "invalid position"),
        ("module describe nosuch", 1, "deployment nosuch does not exist"),
        ("module pause nosuch", 1, "deployment nosuch does not exist"),
        ("module logs nosuch", 1, "deployment nosuch does not exist"),
        ("dlq show nosuch", 1, "deployment nosuch does not exist"),
        ("produce t", 2, "nothing to produce"),
        ("group describe nosuch", 1, "group nosuch does not exist"),
        ("token create x", 2, "--allow"),
        ("token revoke nosuch --yes", 1, "token nosuch does not exist"),
        ("produce t v --compression gzip", 2, "none, lz4, zstd"),
    ] {
        let args: Vec<&str> = line.split(' ').collect();
        let result = broker.logmill(&args).await.rejected(code, message);
        assert_eq!(result.stdout, "", "{line}");
    }
    assert_eq!(snapshot(&broker).await, before);
}

#[tokio::test]
async fn a_file_that_is_not_a_module_is_rejected_with_the_reason() {
    let broker = broker_with_a_record().await;
    let before = snapshot(&broker).await;
    let dir = tempfile::tempdir().unwrap();
    let core = b"\0asm\x01\0\0\0".to_vec();
    let component = b"\0asm\x0d\0\x01\0".to_vec();
    for (name, bytes, message) in [
        ("text.wasm", b"fn main() {}".to_vec(), "not a WebAssembly file"),
        ("empty.wasm", Vec::new(), "not a WebAssembly file"),
        ("core.wasm", core, "not a component"),
        ("nothing.wasm", component.clone(), "exports nothing"),
        (
            "greedy.wasm",
            importing(component.clone(), "wasi:http/outgoing-handler@0.2.0"),
            "wasi:http/outgoing-handler@0.2.0, which is not granted",
        ),
        ("cut.wasm", [component, vec![7, 9]].concat(), "not a valid component"),
    ] {
        let path = dir.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        let path = path.to_str().unwrap();
        let deploy = ["module", "deploy", "m", path, "--on", "t"];
        broker.logmill(&deploy).await.rejected(1, message);
        // The same check without a broker: exit code 3 means that it ran and found the module
        // invalid.
        broker.logmill(&["module", "check", path]).await.rejected(3, message);
    }
    let missing = ["module", "deploy", "m", "no/such.wasm", "--on", "t"];
    broker.logmill(&missing).await.rejected(1, "no/such.wasm");
    assert_eq!(snapshot(&broker).await, before);
}

/// A component that imports one empty instance.
fn importing(mut component: Vec<u8>, name: &str) -> Vec<u8> {
    component.extend([7, 3, 1, 0x42, 0]);
    let mut import = vec![1, 0, u8::try_from(name.len()).unwrap()];
    import.extend_from_slice(name.as_bytes());
    import.extend([5, 0]);
    component.extend([10, u8::try_from(import.len()).unwrap()]);
    component.extend(import);
    component
}

#[tokio::test]
async fn a_line_that_is_not_json_is_reported_with_the_number_of_produced_records() {
    let broker = broker_with_a_record().await;
    let args = ["produce", "t", "--file", "-", "--value-from", "/v"];
    let lines = b"{\"v\":1}\n{\"v\":2}\nthis is not JSON\n{\"v\":4}\n";
    let result = broker.logmill_with_stdin(&args, lines).await.rejected(1, "line 3");
    assert!(result.stderr.contains("2 records were produced before it"), "{result}");
    assert_eq!(read_all(&broker.client().await, "t").await.len(), 3);
    broker.run("produce t --file no/such").await.rejected(1, "no/such");
}

#[tokio::test]
async fn a_record_that_is_too_large_for_its_topic_is_rejected() {
    let broker = broker_with_a_record().await;
    let large = vec![b'x'; 1024 * 1024 + 1];
    let result = broker.logmill_with_stdin(&["produce", "t", "--file", "-"], &large).await;
    result.rejected(1, "at most 1048576 are allowed");
    assert_eq!(broker.values("t").await.len(), 1);

    // The command has registered a producer.
    let before = snapshot(&broker).await;
    let mut stream = produce_stream(&broker, "t").await;
    let batch = RecordBatch::from_records(&[record("k", large)]).unwrap();
    let fault = rejected(&mut stream, &Produce::new(7, 0, &batch)).await;
    assert_eq!((fault.code, fault.request), (ErrorCode::RecordTooLarge, 7));
    assert_eq!((fault.index, fault.no_side_effects), (Some(0), true));
    assert_eq!(snapshot(&broker).await, before);
}

#[tokio::test]
async fn a_wrong_token_or_certificate_is_rejected() {
    let broker = broker_with_a_record().await;
    let file = std::fs::read_to_string(&broker.connection().path).unwrap();
    let right: serde_json::Value = serde_json::from_str(&file).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("connection.json");
    for (name, value, message) in [
        ("token", "0".repeat(64), "unknown token"),
        ("token", String::new(), "unknown token"),
        ("fingerprint", "0".repeat(64), "certificate"),
        ("address", "127.0.0.1:1".to_owned(), "127.0.0.1:1"),
    ] {
        let mut wrong = right.clone();
        wrong[name] = value.into();
        if name == "address" {
            // Otherwise the client would fall back to the tunnel.
            wrong["http"] = wrong["address"].clone();
        }
        std::fs::write(&path, wrong.to_string()).unwrap();
        let args = ["--connect", path.to_str().unwrap(), "topic", "ls"];
        let result = broker.logmill(&args).await.rejected(1, message);
        assert!(!result.stderr.contains(broker.token()), "{result}");
    }
}

#[tokio::test]
async fn a_client_of_another_protocol_is_rejected_in_the_handshake() {
    let broker = broker_with_a_record().await;
    for alpn in [&b"logmill/9"[..], b"h3"] {
        let error = RawConnection::connect(broker.connection(), alpn).await.unwrap_err();
        assert!(error.to_string().contains("protocol"), "{error}");
    }
    assert!(RawConnection::connect(broker.connection(), logmill_wire::ALPN).await.is_ok());
}

async fn raw_connection(broker: &Broker) -> RawConnection {
    let connection = RawConnection::connect(broker.connection(), logmill_wire::ALPN).await.unwrap();
    let reply = connection.hello(broker.token()).await;
    assert!(matches!(reply, Frame::Reply(_)), "{reply:?}");
    connection
}

async fn produce_stream(broker: &Broker, topic: &str) -> RawStream {
    let connection = raw_connection(broker).await;
    let open = ProduceOpen { topic: topic.parse().unwrap(), partition: None, producer: None };
    let open = Frame::Open(StreamKind::Produce, open.to_bytes().unwrap());
    let mut stream = connection.open(&open).await;
    let reply = stream.next(Accepts::REPLY).await;
    assert!(matches!(reply, Some(Frame::Reply(_))), "{reply:?}");
    stream
}

async fn rejected(stream: &mut RawStream, produce: &Produce) -> Fault {
    stream.send.write_all(&encoded(&Frame::Produce(produce.clone()))).await.unwrap();
    match stream.next(Accepts::ACKS).await {
        Some(Frame::Fault(fault)) => fault,
        other => panic!("{other:?}"),
    }
}

/// A produce frame with a valid checksum whose batch is changed by `alter`.
fn altered(request: u64, alter: impl Fn(&mut Vec<u8>)) -> Produce {
    let batch = RecordBatch::from_records(&[record("k", "a"), record("k", "b")]).unwrap();
    let mut bytes = batch.bytes().to_vec();
    alter(&mut bytes);
    Produce { request, partition: 0, crc: crc32c::crc32c(&bytes), batch: Bytes::from(bytes) }
}

#[tokio::test]
async fn a_malformed_batch_is_rejected_and_its_stream_continues() {
    let broker = broker_with_a_record().await;
    let mut stream = produce_stream(&broker, "t").await;
    let before = snapshot(&broker).await;
    let put = |at: usize, value: u32| {
        move |bytes: &mut Vec<u8>| bytes[at..at + 4].copy_from_slice(&value.to_le_bytes())
    };
    let mut request = 0;
    for (case, alter) in [
        ("the count is too high", Box::new(put(4, 3)) as Box<dyn Fn(&mut Vec<u8>)>),
        ("the count is huge", Box::new(put(4, u32::MAX))),
        ("the count is too low", Box::new(put(4, 1))),
        ("the last delta is wrong", Box::new(put(8, 9))),
        ("the length is wrong", Box::new(put(12, 5))),
        ("a record's length is huge", Box::new(put(16, u32::MAX))),
        ("a key's length is wrong", Box::new(put(16 + 20, 1 << 30))),
        ("the batch is truncated", Box::new(|bytes: &mut Vec<u8>| bytes.truncate(40))),
        ("the version is unknown", Box::new(|bytes: &mut Vec<u8>| bytes[0] = 9)),
    ] {
        request += 1;
        let fault = rejected(&mut stream, &altered(request, alter)).await;
        assert_eq!((fault.code, fault.request), (ErrorCode::MalformedBatch, request), "{case}");
        assert!(fault.no_side_effects && !fault.retryable, "{case}: {fault:?}");
    }
    let wrong_sum = Produce { crc: 1, ..altered(100, |_| ()) };
    assert_eq!(rejected(&mut stream, &wrong_sum).await.code, ErrorCode::Checksum);
    let reserved = logmill_client::Header::new("dlq-reason", "x");
    let reserved = Record { headers: vec![reserved], ..record("k", "v") };
    let reserved = Produce::new(101, 0, &RecordBatch::from_records(&[reserved]).unwrap());
    assert_eq!(rejected(&mut stream, &reserved).await.code, ErrorCode::ReservedHeader);
    let elsewhere = Produce { partition: 5, ..altered(102, |_| ()) };
    assert_eq!(rejected(&mut stream, &elsewhere).await.code, ErrorCode::UnknownPartition);
    assert_eq!(snapshot(&broker).await, before);

    let good = Frame::Produce(altered(103, |_| ()));
    stream.send.write_all(&encoded(&good)).await.unwrap();
    let Some(Frame::Ack(ack)) = stream.next(Accepts::ACKS).await else { panic!("no ack") };
    assert_eq!((ack.request, ack.base_offset.0), (103, 1));
}

#[tokio::test]
async fn a_client_that_disconnects_inside_a_frame_changes_nothing() {
    let broker = broker_with_a_record().await;
    let before = snapshot(&broker).await;
    let frame = encoded(&Frame::Produce(altered(1, |_| ())));
    for cut in [1, 7, 8, 20, frame.len() - 1] {
        let connection = raw_connection(&broker).await;
        let open = ProduceOpen { topic: "t".parse().unwrap(), partition: None, producer: None };
        let open = Frame::Open(StreamKind::Produce, open.to_bytes().unwrap());
        let mut stream = connection.open(&open).await;
        assert!(stream.next(Accepts::REPLY).await.is_some());
        stream.send.write_all(&frame[..cut]).await.unwrap();
        connection.connection.close(0_u32.into(), b"");
    }
    broker.run("topic ls").await.ok();
    assert_eq!(snapshot(&broker).await, before);
}

#[tokio::test]
async fn a_second_broker_on_a_data_directory_is_rejected_and_does_not_affect_the_first() {
    let broker = broker_with_a_record().await;
    let before = std::fs::read_to_string(&broker.connection().path).unwrap();
    let exit = Broker::try_start(PROGRAM, Setup::on(broker.data())).await.unwrap_err();
    assert_eq!(exit.status.code(), Some(1), "{}", exit.stderr);
    assert!(exit.stderr.contains("another broker is using"), "{}", exit.stderr);
    assert_eq!(std::fs::read_to_string(&broker.connection().path).unwrap(), before);
    broker.run("produce t second").await.ok();
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    assert_eq!(read_all(&broker.client().await, "t").await.len(), 2);
}

#[tokio::test]
async fn a_broker_on_the_network_needs_an_operators_certificate_and_tokens() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let data = data.to_str().unwrap();
    let result = PROGRAM.run(&["serve", "--data", data, "--listen", "0.0.0.0:0"]).await;
    result.rejected(
        1,
        "other machines can reach it; add --tls-cert FILE --tls-key FILE --token-file FILE",
    );
    PROGRAM.run(&["serve"]).await.rejected(2, "--data");
    let config = dir.path().join("broker.toml");
    std::fs::write(&config, "no_such_setting = 1\n").unwrap();
    let args = ["serve", "--data", data, "--config", config.to_str().unwrap()];
    PROGRAM.run(&args).await.rejected(1, "no_such_setting");
}

/// The files of a data directory except the lock, whose content doesn't matter.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else if !path.ends_with("lock") {
            found.insert(path.clone(), std::fs::read(&path).unwrap());
        }
    }
    found
}

/// Asserts that a broker fails to start on this directory, with an error that contains all
/// `fragments`, and leaves the directory unchanged.
async fn assert_start_fails(data: &DataDir, fragments: &[&str]) {
    let before = files(data.path());
    let setup = Setup { has_own_code_cache: true, ..Setup::on(data) };
    let exit = Broker::try_start(PROGRAM, setup).await.unwrap_err();
    assert_eq!(exit.status.code(), Some(1), "{}", exit.stderr);
    for fragment in fragments {
        assert!(exit.stderr.contains(fragment), "{fragment} is not in: {}", exit.stderr);
    }
    assert!(files(data.path()) == before, "a failed start must not modify the directory");
}

/// The journal files in a data directory, in order.
fn journal_files(data: &DataDir) -> Vec<PathBuf> {
    let paths = files(&data.path().join("journal")).into_keys();
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "journal")).collect()
}

#[tokio::test]
async fn a_foreign_newer_or_missing_file_is_rejected_by_name() {
    let (_, _, data) = broker_with_a_record().await.terminate().await;
    // A second start creates a second file.
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.run("produce t second").await.ok();
    let (_, _, data) = broker.terminate().await;

    let foreign = data.copy();
    std::fs::write(foreign.path().join("journal/notes.txt"), "mine").unwrap();
    assert_start_fails(&foreign, &["journal/notes.txt", "move it elsewhere"]).await;

    let newer = data.copy();
    let path = journal_files(&newer).pop().unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    (bytes[8], bytes[2048 + 8]) = (200, 200);
    std::fs::write(&path, bytes).unwrap();
    let name = path.file_name().unwrap().to_str().unwrap();
    assert_start_fails(&newer, &[name, "format 200", "use the version that wrote it"]).await;

    let missing = data.copy();
    std::fs::remove_file(&journal_files(&missing)[0]).unwrap();
    assert_start_fails(
        &missing,
        &["a journal file is missing", "put it back", "from a backup", "inspect repair"],
    )
    .await;

    let broker = Broker::start_on(PROGRAM, &data).await;
    assert_eq!(read_all(&broker.client().await, "t").await.len(), 2);
}

#[tokio::test]
async fn a_data_directory_without_its_journal_is_rejected_and_left_unchanged() {
    let broker = broker_with_a_record().await;
    let (_, _, data) = broker.terminate().await;
    let whole = data.copy();
    std::fs::remove_dir_all(data.path().join("journal")).unwrap();
    let fragments = ["but no journal file", "views/state", "restore it from a backup"];
    assert_start_fails(&data, &fragments).await;
    let golden = DataDir::copy_of(&super::golden::unpack().path().join("stopped"));
    std::fs::remove_dir_all(golden.path().join("journal")).unwrap();
    std::fs::remove_dir_all(golden.path().join("views")).unwrap();
    let fragments = ["but no journal file", "modules/", "restore it from a backup"];
    assert_start_fails(&golden, &fragments).await;
    std::fs::remove_dir_all(golden.path().join("modules")).unwrap();
    let fragments = ["but no journal file", "segments/0000", "restore it from a backup"];
    assert_start_fails(&golden, &fragments).await;
    let broker = Broker::start_on(PROGRAM, &whole).await;
    assert_eq!(read_all(&broker.client().await, "t").await.len(), 1);
}

#[tokio::test]
async fn a_file_in_place_of_a_directory_or_the_reverse_is_rejected_by_name() {
    let (_, _, data) = broker_with_a_record().await.terminate().await;
    let remove = |path: &Path| {
        let _ = std::fs::remove_file(path);
        let _ = std::fs::remove_dir_all(path);
    };
    for name in ["journal", "segments", "modules", "cache", "server"] {
        let copy = data.copy();
        let path = copy.path().join(name);
        remove(&path);
        std::fs::write(&path, "mine").unwrap();
        assert_start_fails(&copy, &[name, "move it elsewhere"]).await;
    }
    for name in ["lock", "connection.json", "server/admin.token", "server/identity.pem"] {
        let copy = data.copy();
        let path = copy.path().join(name);
        remove(&path);
        std::fs::create_dir(&path).unwrap();
        let reported = name.trim_end_matches("lock");
        assert_start_fails(&copy, &[reported, "move it elsewhere"]).await;
    }
    for name in ["server/admin.token", "server/identity.pem"] {
        let copy = data.copy();
        std::fs::write(copy.path().join(name), "garbage").unwrap();
        assert_start_fails(&copy, &[name, "delete it to get a new one"]).await;
    }
    let file = data.path().join("views/state");
    for dir in [file.clone(), file.join("data")] {
        let dir = dir.to_str().unwrap();
        let result = PROGRAM.run(&["serve", "--data", dir]).await;
        result.rejected(1, "is not a directory");
    }
}

#[tokio::test]
#[ignore = "needs the permission to mount"]
async fn a_read_only_disk_is_rejected_until_it_is_writable() {
    let data = DataDir::on_small_disk(1 << 30);
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.create_topic("t", 1).await;
    broker.run("produce t first").await.ok();
    let (_, _, data) = broker.terminate().await;
    data.set_writable(false);
    let dir = data.path().to_str().unwrap();
    assert_start_fails(&data, &[dir, "mount it writable"]).await;
    data.set_writable(true);
    let broker = Broker::start_on(PROGRAM, &data).await;
    assert_eq!(read_all(&broker.client().await, "t").await.len(), 1);
}

#[tokio::test]
#[ignore = "needs the permission to mount"]
async fn a_disk_that_is_too_full_for_a_first_start_is_reported() {
    let data = DataDir::on_small_disk(4 << 10);
    let exit = Broker::try_start(PROGRAM, Setup::on(&data)).await.unwrap_err();
    assert_eq!(exit.status.code(), Some(1), "{}", exit.stderr);
    assert!(exit.stderr.contains("free some space and restart"), "{}", exit.stderr);
}
