//! Dead letters: listing, redriving, editing and purging them.

use std::time::Duration;

use logmill_client::{ConsumedRecord, DeadLetter, DeploymentDescription, Record, World};
use logmill_tests::{Broker, Cluster, ObjectStore, guest, read_all, text, until};
use serde_json::{Value, json};

use crate::PROGRAM;

/// A record with a binary key and headers. Its value is the module's script.
const ODD: &str = r#"{"key":{"base64":"/wA="},"value":"0 reject","headers":[["h","1"],["h",{"base64":"gA=="}],["é",""]],"create_ts":5}"#;

async fn produce(broker: &Broker, lines: &str) {
    let args = ["produce", "in", "--file", "-", "--format", "record"];
    broker.logmill_with_stdin(&args, lines.as_bytes()).await.ok();
}

/// Builds records that cycle through three keys and the given verbs.
fn lines(verbs: &[&str], count: usize) -> String {
    let line = |at: usize| {
        let value = format!("{at} {}", verbs[at % verbs.len()]);
        format!("{}\n", json!({"key": format!("k{}", at % 3), "value": value}))
    };
    (0..count).map(line).collect()
}

async fn deploy(broker: &Broker, flags: &str) {
    let component = guest("scripted").await;
    let flags = format!("--on in --out out --max-attempts 2 --backoff fixed:1ms {flags}");
    broker.deploy("c", World::Consumer, &component, &flags).await;
}

/// A broker whose records have all become dead letters.
async fn with_dead_letters(verbs: &[&str], count: usize, flags: &str) -> Broker {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    produce(&broker, &lines(verbs, count)).await;
    deploy(&broker, &format!("--from earliest {flags}")).await;
    let dead = count as u64;
    broker.described("c", |status| status.counts.dead_lettered == dead && lag(status) == 0).await;
    broker
}

fn lag(status: &DeploymentDescription) -> u64 {
    status.lanes.iter().map(|lane| lane.lag).sum()
}

async fn redrive(broker: &Broker, flags: &str) -> Value {
    broker.run(&format!("dlq redrive c -o json {flags}")).await.ok().json_line()
}

/// The offsets and statuses of all dead letters.
async fn statuses(broker: &Broker) -> Vec<(u64, String)> {
    let shown: Vec<Value> = broker.run("dlq show c --all -o json").await.ok().json();
    let parse = |entry: &Value| {
        (entry["offset"].as_u64().unwrap(), entry["dlq"]["status"].as_str().unwrap().to_owned())
    };
    shown.iter().map(parse).collect()
}

/// Returns the number of open dead letters, and asserts that three commands agree on it.
async fn open(broker: &Broker) -> u64 {
    let listed: Value = broker.json("dlq ls").await;
    let status: Value = broker.json("status").await;
    let shown: Vec<Value> = broker.run("dlq show c -o json").await.ok().json();
    assert_eq!(listed["open"], status["open_dead_letters"], "{listed}");
    assert_eq!(listed["open"], shown.len());
    listed["open"].as_u64().unwrap()
}

async fn read(broker: &Broker, topic: &str) -> Vec<ConsumedRecord> {
    read_all(&broker.client().await, topic).await
}

#[tokio::test]
async fn dead_letters_are_redriven_unchanged_to_a_fixed_module() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    produce(&broker, &format!("{ODD}\n{}", lines(&["fail", "retry"], 4))).await;
    deploy(&broker, "--from earliest").await;
    broker.described("c", |status| status.counts.dead_lettered == 5).await;
    let inputs: Vec<Record> =
        read(&broker, "in").await.into_iter().map(|stored| stored.record).collect();

    // A dry run only reports what it would do.
    let before = broker.describe("c").await;
    let report = redrive(&broker, "--dry-run").await;
    let expected = json!({
        "deployment": "c", "redriven": 5, "not_open": 0, "superseded": 0, "skipped": 0, "left": 0,
        "reasons": {}, "dry_run": true,
    });
    assert_eq!(report, expected);
    assert_eq!((open(&broker).await, broker.describe("c").await), (5, before));

    // The module still fails, and each new dead letter has the first failure in its history.
    assert_eq!(redrive(&broker, "").await["redriven"], 5);
    broker.described("c", |status| status.counts.dead_lettered == 10).await;
    let dead_letters = read(&broker, "c.dlq").await;
    let (first, second) = dead_letters.split_at(5);
    for (before, after) in first.iter().zip(second) {
        let [before, after] =
            [before, after].map(|stored| DeadLetter::from_record(&stored.record).unwrap());
        assert_eq!((before.history.len(), after.history.len()), (0, 1));
        assert!(after.history[0].contains(&after.reason), "{:?}", after.history);
        assert_eq!(DeadLetter { history: Vec::new(), ..after }, before);
    }
    let originals = |dead_letters: &[ConsumedRecord]| -> Vec<Record> {
        dead_letters.iter().map(|stored| DeadLetter::original(&stored.record)).collect()
    };
    assert_eq!(originals(first), inputs, "byte for byte");
    assert_eq!(originals(second), inputs);
    let shown: Vec<Value> = broker.run("dlq show c -o json").await.ok().json();
    assert_eq!(shown.len(), 5);
    assert_eq!(shown[0]["dlq"]["history"].as_array().unwrap().len(), 1);

    deploy(&broker, "--config fixed=yes").await;
    assert_eq!(redrive(&broker, "").await["redriven"], 5);
    broker.described("c", |status| status.counts.done == 5 && lag(status) == 0).await;
    let expected = |record: &Record| (record.key.clone(), record.value.clone());
    let done: Vec<Record> =
        read(&broker, "out").await.into_iter().map(|stored| stored.record).collect();
    assert_eq!(
        done.iter().map(expected).collect::<Vec<_>>(),
        inputs.iter().map(expected).collect::<Vec<_>>()
    );
    assert_eq!(
        (open(&broker).await, redrive(&broker, "").await["redriven"].as_u64()),
        (0, Some(0))
    );
    assert_eq!(read(&broker, "in").await.len(), 5, "nothing was added to the source");

    // Their status is durable.
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    let redriven = (0..10).map(|at| (at, "redriven".to_owned()));
    assert_eq!((open(&broker).await, statuses(&broker).await), (0, redriven.collect()));
}

#[tokio::test]
async fn only_matching_dead_letters_are_redriven() {
    let broker = with_dead_letters(&["reject", "fail", "retry"], 9, "").await;
    deploy(&broker, "--config fixed=yes").await;
    broker.run("dlq redrive c --reason nonsense").await.rejected(2, "rejected, retry, error");
    assert_eq!(redrive(&broker, "--reason error").await["redriven"], 3);
    let settled = broker.described("c", |status| status.counts.done == 3).await;
    assert_eq!(settled.counts.dead_lettered, 9);
    let listed: Value = broker.json("dlq ls").await;
    assert_eq!(listed["reasons"], json!({"rejected": 3, "retry": 3}));

    let dead_letters: Vec<Value> = broker.run("dlq show c -o json").await.ok().json();
    let at = |nth: usize| dead_letters[nth]["offset"].as_u64().unwrap();
    let report = redrive(&broker, &format!("--offset {} --offset {}", at(0), at(3))).await;
    assert_eq!((report["redriven"].as_u64(), report["not_open"].as_u64()), (Some(2), Some(0)));
    broker.described("c", |status| status.counts.done == 5).await;
    let report = redrive(&broker, &format!("--offset {}", at(0))).await;
    assert_eq!((report["redriven"].as_u64(), report["not_open"].as_u64()), (Some(0), Some(1)));
    broker
        .run("dlq redrive c --offset 99")
        .await
        .rejected(1, "offset 99 of c.dlq/0 is not a dead letter");
    broker.run("dlq redrive c --offset 0 --partition 1").await.rejected(2, "partitions 0 to 0");
    broker.run("dlq redrive nosuch").await.rejected(1, "deployment nosuch does not exist");
    broker.run("dlq redrive c --rate 0/s").await.rejected(2, "invalid rate");
    assert_eq!(open(&broker).await, 4);
}

#[tokio::test]
async fn an_offset_needs_a_partition_and_other_deployments_keep_their_dead_letters() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.create_topic("dead", 3).await;
    produce(&broker, &lines(&["reject"], 9)).await;
    for name in ["c", "d"] {
        let flags = "--on in --out out --dlq dead --from earliest";
        broker.deploy(name, World::Consumer, &component, flags).await;
        broker.described(name, |status| status.counts.dead_lettered == 9).await;
    }
    broker.run("dlq redrive c --offset 0").await.rejected(2, "has 3 partitions");
    broker.run("dlq edit c 0 --value-file nosuch").await.rejected(1, "cannot read nosuch");
    assert_eq!(redrive(&broker, "").await["redriven"], 9);
    let settled = broker.described("c", |status| status.counts.dead_lettered == 18).await;
    assert_eq!(lag(&settled), 0);
    let listed: Vec<Value> = broker.run("dlq ls -o json").await.ok().json();
    let open: Vec<_> = listed.iter().map(|row| row["open"].as_u64().unwrap()).collect();
    assert_eq!(open, [9, 9], "records that failed again are open");
    assert_eq!(broker.describe("d").await.counts.dead_lettered, 9);
}

#[tokio::test]
async fn status_counts_a_shared_dead_letter_topic_by_deployment() {
    let broker = with_dead_letters(&["reject"], 2, "--dlq dead").await;
    let shown = broker.run("status").await.ok().stdout;
    assert!(shown.contains("dead letters: c: 2 open in dead;"), "{shown}");
    broker.deploy("d", World::Consumer, &guest("scripted").await, "--on other --dlq dead").await;
    let shown = broker.run("status").await.ok().stdout;
    assert!(shown.contains("dead letters: c: 2 open in dead;"), "{shown}");
    assert_eq!(shown.matches("open in dead").count(), 1, "{shown}");

    broker.produce("other", &["0 reject"]).await;
    broker.described("d", |status| status.counts.dead_lettered == 1).await;
    let open_of = async |name: &str| broker.describe(name).await.open_dead_letters;
    assert_eq!((open_of("c").await, open_of("d").await), (2, 1));
    broker.run("dlq purge c --offset 0 --yes").await.ok();
    assert_eq!((open_of("c").await, open_of("d").await), (1, 1));
}

#[tokio::test]
async fn an_edited_dead_letter_replaces_the_original() {
    let broker = with_dead_letters(&["reject"], 2, "").await;
    let mut file = tempfile::NamedTempFile::new().unwrap();
    // Larger than a control request may be.
    let value = format!("0 done 1 {}", "x".repeat(700_000));
    std::io::Write::write_all(&mut file, value.as_bytes()).unwrap();
    let edit = format!("dlq edit c 0 --value-file {} -o json", file.path().display());
    let edited: Value = broker.run(&edit).await.ok().json_line();
    let expected = json!({"topic": "c.dlq", "partition": 0, "offset": 2, "edited_from": 0});
    assert_eq!(edited, expected);
    let status = |at, text: &str| (at, text.to_owned());
    let expected = [status(0, "purged"), status(1, "open"), status(2, "open")];
    assert_eq!((statuses(&broker).await, open(&broker).await), (expected.into(), 2));
    let shown: Vec<Value> = broker.run("dlq show c -o json").await.ok().json();
    assert_eq!(shown[1]["dlq"]["edited_from"], 0);
    broker.run(&edit).await.rejected(1, "it is already purged");

    assert_eq!(redrive(&broker, "--offset 2").await["redriven"], 1);
    broker.described("c", |status| status.counts.done == 1).await;
    let outputs = read(&broker, "out").await;
    let input = &read(&broker, "in").await[0].record;
    let output = &outputs[0].record;
    assert_eq!((&output.key, text(output)), (&input.key, value.as_str()));

    let large = "x".repeat(16 << 20);
    std::io::Write::write_all(&mut file, large.as_bytes()).unwrap();
    let edit = format!("dlq edit c 1 --value-file {}", file.path().display());
    broker.run(&edit).await.rejected(1, "record too large");
    file.as_file().set_len(5).unwrap();
    broker
        .run(&edit.replace(" 1 ", " 9 "))
        .await
        .rejected(1, "offset 9 of c.dlq/0: it is not a dead letter");
    assert_eq!(open(&broker).await, 1);
}

#[tokio::test]
async fn show_groups_by_cause_and_all_commands_select_alike() {
    let broker = with_dead_letters(&["reject", "reject", "fail"], 30, "").await;
    let shown = broker.run("dlq show c").await.ok().stdout;
    let table: Vec<Vec<&str>> =
        shown.lines().take(3).map(|line| line.split_whitespace().take(2).collect()).collect();
    assert_eq!(table, [["COUNT", "REASON"], ["20", "rejected"], ["10", "error"]], "{shown}");
    assert!(shown.contains("6 of 30 dead letters are shown"), "{shown}");

    // Exactly the records with the key `k2` have failed.
    for (selection, count) in [
        ("--key k2", 10),
        ("--key k0 --key k1", 20),
        ("--key k2 --reason rejected", 0),
        ("--cause no-such-text", 0),
        ("--offset 4 --offset 7", 2),
    ] {
        let shown: Vec<Value> =
            broker.run(&format!("dlq show c {selection} -o json")).await.ok().json();
        assert_eq!(shown.len(), count, "{selection}");
        assert_eq!(redrive(&broker, &format!("{selection} --dry-run")).await["redriven"], count);
        let edit = format!("dlq edit c {selection} --dry-run -o json -- echo new");
        assert_eq!(broker.run(&edit).await.ok().json_line::<Value>()["edited"], count);
    }
    let purged: Value = broker.json("dlq purge c --key k2 --yes").await;
    assert_eq!((&purged["purged"], open(&broker).await), (&json!(10), 20));
}

#[tokio::test]
async fn a_selection_is_edited_through_a_program_only_once_and_after_a_preview() {
    let broker = with_dead_letters(&["reject", "reject", "fail"], 12, "").await;
    let edit = async |flags: &[&str], program: &[&str]| {
        broker.logmill(&[&["dlq", "edit", "c"], flags, &["--"], program].concat()).await
    };
    let fix = ["sed", "s/reject/done 1/"];
    let preview = edit(&["--dry-run"], &fix).await.ok().stdout;
    for part in ["- 0 reject", "+ 0 done 1", "and 3 more", "4 unchanged", "would be edited: 8"] {
        assert!(preview.contains(part), "{preview}");
    }
    assert!(edit(&[], &fix).await.stderr.contains("this would edit 8 dead letters of c"));
    assert!(
        edit(&["--yes"], &["false"]).await.stderr.contains("12 dead letters could not be edited")
    );
    assert_eq!(statuses(&broker).await.len(), 12, "nothing was edited so far");

    assert!(edit(&["--yes"], &fix).await.ok().stdout.contains("edited: 8 of c.dlq"));
    let append = ["sed", "s/done 1/done 1 x/"];
    let repeated = edit(&["--yes"], &append).await.ok().stdout;
    assert!(repeated.contains("8 skipped: already edited"), "{repeated}");
    assert!(edit(&["--yes", "--again"], &append).await.ok().stdout.contains("edited: 8 of"));

    assert_eq!(redrive(&broker, "--reason rejected").await["redriven"], 8);
    broker.described("c", |status| status.counts.done == 8).await;
    let outputs = read(&broker, "out").await;
    let values: Vec<&str> = outputs.iter().map(|output| text(&output.record)).collect();
    assert_eq!(values, [0, 1, 3, 4, 6, 7, 9, 10].map(|at| format!("{at} done 1 x")));
}

#[tokio::test]
async fn malformed_records_are_tried_once_never_pause_and_have_their_share_reported() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let record = |id: u32| match id {
        0..30 => json!({"value": "0 done 1"}),
        _ => json!({"key": id.to_string(), "value": "0 done 1"}),
    };
    produce(&broker, &(0..120).map(|id| format!("{}\n", record(id))).collect::<String>()).await;
    deploy(&broker, "--from earliest --idempotency key").await;
    let counts = broker.described("c", |status| status.counts.done == 90).await.counts;
    assert_eq!((counts.dead_lettered, counts.retried), (30, 0));
    until("the status has the share of malformed records", async || {
        let status = broker.run("status").await.ok().stdout;
        status.contains("malformed: 30 of the last 120 records (25%)").then_some(())
    })
    .await;
}

#[tokio::test]
async fn purged_dead_letters_are_neither_counted_nor_redriven() {
    let broker = with_dead_letters(&["reject", "fail"], 6, "").await;
    broker.run("dlq purge c").await.rejected(2, "--yes");
    let purged: Value = broker.json("dlq purge c --reason error --yes").await;
    assert_eq!(purged, json!({"deployment": "c", "purged": 3, "not_open": 0}));
    assert_eq!(open(&broker).await, 3);
    let first: Vec<Value> = broker.run("dlq show c -o json").await.ok().json();
    let first = first[0]["offset"].as_u64().unwrap();
    let line = format!("dlq purge c --offset {first} --yes -o json");
    let purged: Value = broker.run(&line).await.ok().json_line();
    assert_eq!(purged["purged"], 1);
    deploy(&broker, "--config fixed=yes").await;
    assert_eq!(redrive(&broker, "").await["redriven"], 2);
    broker.described("c", |status| status.counts.done == 2).await;
    assert_eq!((open(&broker).await, broker.values("out").await.len()), (0, 2));
}

#[tokio::test]
async fn dead_letters_are_redriven_no_faster_than_the_rate() {
    let broker = with_dead_letters(&["reject"], 31, "").await;
    deploy(&broker, "--config fixed=yes").await;
    let result = broker.run("dlq redrive c --rate 20/s").await.ok();
    assert!(result.stdout.contains("redriven to c: 31 of c.dlq"), "{result}");
    assert!(
        result.took >= Duration::from_millis(1500),
        "30 dead letters at 20/s take 1.5 s: {result}"
    );
    broker.described("c", |status| status.counts.done == 31).await;
}

#[tokio::test]
async fn a_paused_deployment_accepts_redriven_records_up_to_its_limit() {
    let broker = with_dead_letters(&["reject"], 12, "--order key --max-parked 5").await;
    deploy(&broker, "--config fixed=yes --paused").await;
    let result = broker.run("dlq redrive c -o json").await;
    let report: Value = result.json_line();
    assert_eq!((report["redriven"].as_u64(), report["left"].as_u64()), (Some(5), Some(7)));
    result.rejected(1, "letters left: 7: c is paused");
    let paused = broker.describe("c").await;
    assert_eq!((paused.lanes[0].parked, open(&broker).await), (5, 7));
    assert_eq!(broker.values("out").await.len(), 0);

    // A reset clears parked records, so their dead letters are open again; the lane's own failures
    // add others.
    broker.run("module reset c --to latest --yes").await.ok();
    assert_eq!((broker.describe("c").await.lanes[0].parked, open(&broker).await), (0, 12));
    assert_eq!(redrive(&broker, "--offset 11").await["redriven"], 1);
    broker.run("module resume c").await.ok();
    // The rest waits until there is room.
    assert_eq!(redrive(&broker, "").await["redriven"], 11);
    broker.described("c", |status| status.counts.done == 12 && lag(status) == 0).await;
    let mut outputs = broker.values("out").await;
    outputs
        .sort_unstable_by_key(|output| output.split(' ').next().unwrap().parse::<u64>().unwrap());
    let expected: Vec<String> = (0..12).map(|at| format!("{at} reject")).collect();
    assert_eq!(outputs, expected);
}

#[tokio::test]
async fn removing_a_source_reopens_its_redriven_dead_letters_at_once() {
    let broker = with_dead_letters(&["reject"], 2, "--order key").await;
    broker.create_topic("other", 1).await;
    broker.run("module pause c").await.ok();
    assert_eq!(redrive(&broker, "").await["redriven"], 2);
    assert_eq!(open(&broker).await, 0);
    broker.deploy("c", World::Consumer, &guest("scripted").await, "--on other --yes").await;
    assert_eq!(open(&broker).await, 2);
}

#[tokio::test]
async fn dead_letters_that_cannot_be_redriven_are_skipped_with_the_reason() {
    let component = guest("scripted").await;
    let broker = with_dead_letters(&["reject"], 3, "").await;
    broker.create_topic("other", 1).await;
    broker.deploy("c", World::Consumer, &component, "--on other --out out --yes").await;
    let report = redrive(&broker, "").await;
    assert_eq!((report["redriven"].as_u64(), report["skipped"].as_u64()), (Some(0), Some(3)));
    assert_eq!(report["reasons"], json!({"topic in is no longer a source of c": 3}));
    broker.run("dlq redrive c --offset 1").await.rejected(1, "topic in is no longer a source of c");
    assert_eq!(open(&broker).await, 3);

    // Once the topic is a source again from its beginning, they are the deployment's own dead
    // letters. Their records were processed again, so only a forced redrive repeats them.
    deploy(&broker, "--config fixed=yes --yes").await;
    broker.described("c", |status| status.counts.done == 3).await;
    assert_eq!(redrive_counts(&broker, "").await, [0, 0, 3]);
    assert_eq!(redrive(&broker, "--offset 0 --offset 1 --offset 2 --force").await["redriven"], 3);
    broker.described("c", |status| status.counts.done == 6).await;

    let component = guest("scripted").await;
    broker.deploy("f", World::Filter, &component, "--on in").await;
    broker.run("dlq redrive f").await.rejected(1, "has no dead-letter topic");
}

#[tokio::test]
async fn an_interrupted_redrive_reports_its_progress_and_a_rerun_does_the_rest() {
    use rustix::process::{Pid, Signal, kill_process};

    let broker = with_dead_letters(&["reject"], 60, "").await;
    deploy(&broker, "--config fixed=yes").await;
    let mut command = PROGRAM.command();
    command.env("LOGMILL_CONNECT", &broker.connection().path);
    command.args(["dlq", "redrive", "c", "--rate", "2/s"]).stderr(std::process::Stdio::piped());
    let child = command.spawn().unwrap();
    broker.described("c", |status| status.counts.done > 0).await;
    let pid = Pid::from_raw(i32::try_from(child.id().unwrap()).unwrap()).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    let exit = logmill_tests::within("the exit", child.wait_with_output()).await.unwrap();
    let stderr = String::from_utf8_lossy(&exit.stderr);
    assert_eq!(exit.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("redriven before the command stopped: at least"), "{stderr}");

    assert!(redrive(&broker, "").await["redriven"].as_u64().unwrap() < 60);
    broker.described("c", |status| status.counts.done >= 60 && lag(status) == 0).await;
    assert_eq!(broker.values("out").await.len(), 60);
}

#[tokio::test]
async fn a_purge_with_a_wrong_offset_purges_nothing() {
    let broker = with_dead_letters(&["reject"], 2, "").await;
    let failed = broker.run("dlq purge c --offset 0 --offset 9 --yes").await;
    failed.rejected(1, "offset 9 of c.dlq/0 is not a dead letter");
    assert_eq!(open(&broker).await, 2);
}

/// Redrives, and returns the numbers of redriven, superseded and skipped dead letters.
async fn redrive_counts(broker: &Broker, flags: &str) -> [u64; 3] {
    let report = redrive(broker, flags).await;
    ["redriven", "superseded", "skipped"].map(|field| report[field].as_u64().unwrap())
}

#[tokio::test]
async fn a_record_that_failed_again_after_a_reset_is_redriven_once() {
    let broker = with_dead_letters(&["reject"], 3, "").await;
    broker.run("module reset c --to 1 --yes").await.ok();
    broker.described("c", |status| status.counts.dead_lettered == 5).await;
    let (_, _, data) = broker.terminate().await;
    let broker = Broker::start_on(PROGRAM, &data).await;
    deploy(&broker, "--config fixed=yes").await;
    assert_eq!(redrive_counts(&broker, "--dry-run").await, [3, 2, 0]);
    assert_eq!(open(&broker).await, 5);

    // The dead letters of one record are in consecutive redrives, and those of another in the same.
    assert_eq!(redrive_counts(&broker, "--offset 3").await, [1, 0, 0]);
    broker.described("c", |status| status.counts.done == 1).await;
    assert_eq!(redrive_counts(&broker, "").await, [2, 2, 0]);
    broker.described("c", |status| status.counts.done == 3 && lag(status) == 0).await;
    assert_eq!(broker.values("out").await, ["1 reject", "0 reject", "2 reject"]);
    let statuses = Vec::from_iter(statuses(&broker).await.into_iter().map(|(_, status)| status));
    assert_eq!(statuses, ["redriven", "purged", "purged", "redriven", "redriven"]);
}

#[tokio::test]
async fn a_forced_redrive_that_fails_again_is_not_superseded_by_an_earlier_reset() {
    let broker = with_dead_letters(&["reject"], 1, "").await;
    broker.run("module reset c --to earliest --yes").await.ok();
    broker.described("c", |status| status.counts.dead_lettered == 2).await;
    broker.run("dlq purge c --offset 1 --yes").await.ok();
    assert_eq!(redrive_counts(&broker, "--offset 0 --force").await, [1, 0, 0]);
    broker.described("c", |status| status.counts.dead_lettered == 3).await;
    deploy(&broker, "--config fixed=yes").await;
    assert_eq!(redrive_counts(&broker, "").await, [1, 0, 0]);
    broker.described("c", |status| status.counts.done == 1).await;
}

#[tokio::test]
async fn a_dead_letter_is_superseded_only_once_its_record_is_processed_again() {
    let broker = with_dead_letters(&["reject"], 3, "").await;
    deploy(&broker, "--config fixed=yes --paused").await;
    broker.run("module reset c --to earliest --yes").await.ok();
    assert_eq!(redrive_counts(&broker, "").await, [0, 0, 3]);

    // A second reset skips the first record, so its dead letter is still needed.
    broker.run("module reset c --to 1 --yes").await.ok();
    broker.run("module resume c").await.ok();
    broker.described("c", |status| status.counts.done == 2).await;
    let result = broker.run("dlq redrive c").await.ok();
    assert!(result.stdout.contains("2 superseded and purged"), "{result}");
    broker.described("c", |status| status.counts.done == 3 && lag(status) == 0).await;
    assert_eq!(broker.values("out").await, ["1 reject", "2 reject", "0 reject"]);
    assert_eq!(open(&broker).await, 0);
}

#[tokio::test]
async fn purging_the_newer_dead_letter_discards_the_record_unless_a_redrive_is_forced() {
    let broker = with_dead_letters(&["reject"], 2, "").await;
    broker.run("module reset c --to earliest --yes").await.ok();
    broker.described("c", |status| status.counts.dead_lettered == 4).await;
    broker.run("dlq purge c --offset 2 --offset 3 --yes").await.ok();
    deploy(&broker, "--config fixed=yes").await;
    assert_eq!(redrive_counts(&broker, "--offset 1 --force").await, [1, 0, 0]);
    assert_eq!(redrive_counts(&broker, "").await, [0, 1, 0]);
    broker.described("c", |status| status.counts.done == 1 && lag(status) == 0).await;
    assert_eq!(broker.values("out").await, ["1 reject"]);
}

/// A broker with two open dead letters, of which a reset has superseded the second.
async fn with_superseded_dead_letter() -> Broker {
    let broker = with_dead_letters(&["reject"], 2, "").await;
    deploy(&broker, "--config fixed=yes").await;
    broker.run("module reset c --to 1 --yes").await.ok();
    broker.described("c", |status| status.counts.done == 1).await;
    broker
}

#[tokio::test]
async fn a_source_that_is_added_again_leaves_only_its_earlier_dead_letters_open() {
    let broker = with_superseded_dead_letter().await;
    broker.create_topic("other", 1).await;
    broker.deploy("c", World::Consumer, &guest("scripted").await, "--on other --yes").await;
    broker.run("module rollback c --to 1 --yes").await.ok();
    broker.produce("in", &["2 reject"]).await;
    broker.described("c", |status| status.open_dead_letters == 3).await;
    deploy(&broker, "--config fixed=yes").await;
    broker.run("dlq redrive c --offset 1").await.rejected(1, "may have been processed again");
    assert_eq!(redrive_counts(&broker, "").await, [1, 0, 2]);
    broker.settled("c").await;
    assert_eq!(broker.values("out").await, ["1 reject", "2 reject"]);
}

#[tokio::test]
async fn a_redrive_never_purges_a_correction() {
    let broker = with_superseded_dead_letter().await;
    let value = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(value.path(), "9 reject").unwrap();
    let edit = |offset: u64| format!("dlq edit c {offset} --value-file {}", value.path().display());
    broker.run(&edit(1)).await.rejected(1, "it is superseded");

    // This record is processed again only after the edit.
    broker.run(&edit(0)).await.ok();
    broker.run("module reset c --to earliest --yes").await.ok();
    broker.described("c", |status| status.counts.done == 3).await;
    assert_eq!(redrive_counts(&broker, "").await, [0, 1, 1]);
    assert_eq!(redrive_counts(&broker, "--offset 2 --force").await, [1, 0, 0]);
    broker.described("c", |status| status.counts.done == 4).await;
    assert_eq!(broker.values("out").await, ["1 reject", "0 reject", "1 reject", "9 reject"]);
}

#[tokio::test]
async fn a_backup_has_the_superseded_dead_letters_of_its_time() {
    let broker = with_superseded_dead_letter().await;
    let backup = broker.back_up().await;
    broker.run("module reset c --to earliest --yes").await.ok();
    broker.described("c", |status| status.counts.done == 3).await;
    assert_eq!(redrive_counts(&broker, "").await, [0, 2, 0]);

    let restored = Broker::start_on(PROGRAM, &backup).await;
    assert_eq!(redrive_counts(&restored, "").await, [1, 1, 0]);
    restored.described("c", |status| status.counts.done == 2).await;
    assert_eq!(restored.values("out").await, ["1 reject", "0 reject"]);
    assert_eq!(open(&restored).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_letter_in_another_shard_stays_superseded_after_its_owner_is_killed() {
    let mut cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 2).await;
    let broker = &cluster.brokers[&0];
    broker.run("topic create in --partitions 1 --shard-offset 1").await.ok();
    produce(broker, &lines(&["reject"], 2)).await;
    deploy(broker, "--from earliest").await;
    broker.described("c", |status| status.counts.dead_lettered == 2).await;
    deploy(broker, "--config fixed=yes").await;
    broker.run("module reset c --to 1 --yes").await.ok();
    broker.described("c", |status| status.counts.done == 1).await;

    let owner = cluster.owner_of(1).await;
    cluster.kill_and_restart(owner).await;
    let broker = cluster.other(owner);
    until("the shard has an owner", async || {
        (broker.run("dlq redrive c --dry-run").await.code == Some(0)).then_some(())
    })
    .await;
    assert_eq!(redrive_counts(broker, "").await, [1, 1, 0]);
    broker.described("c", |status| status.counts.done == 2).await;
    assert_eq!(broker.values("out").await, ["1 reject", "0 reject"]);
}
