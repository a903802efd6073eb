//! On-disk corruption: the broker serves all other data, `inspect verify` locates the damage, and
//! `inspect repair` accepts the loss.

use std::path::{Path, PathBuf};

use logmill_client::{LaneDescription, LaneState, QueuePoll, World};
use logmill_tests::{Broker, DataDir, Receiver, Reply, Setup, guest, until};
use serde_json::Value;

use crate::PROGRAM;

/// Flips a bit in the last occurrence of these bytes in the journal; returns the file's path.
pub(crate) fn damage(data: &Path, bytes: &[u8]) -> PathBuf {
    for entry in std::fs::read_dir(data.join("journal")).unwrap() {
        let path = entry.unwrap().path();
        let mut file = std::fs::read(&path).unwrap();
        if let Some(at) = file.windows(bytes.len()).rposition(|window| window == bytes) {
            file[at] ^= 1;
            std::fs::write(&path, file).unwrap();
            return path;
        }
    }
    panic!("bytes not found in the journal");
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap().to_string_lossy().into_owned()
}

#[tokio::test]
async fn a_damaged_byte_loses_one_batch_and_the_loss_can_be_accepted() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    for value in ["first", "this one rots", "last"] {
        broker.logmill(&["produce", "t", value]).await.ok();
    }
    let dir = broker.data().path().to_string_lossy().into_owned();
    let verify = ["inspect", "verify", dir.as_str()];
    broker
        .logmill(&verify)
        .await
        .rejected(1, "is in use by a running broker; stop it, or inspect a backup");
    let (_, _, data) = broker.terminate().await;
    PROGRAM.run(&verify).await.ok();
    let dump = PROGRAM.run(&["inspect", "dump", &dir, "--topic", "t"]).await.ok();
    assert!(dump.stdout.contains("t/0 1: this one rots"), "{}", dump.stdout);

    let file = file_name(&damage(data.path(), b"this one rots"));
    let broker = Broker::start_on(PROGRAM, &data).await;
    let read = broker.run("consume t").await.rejected(1, "resume from offset 2");
    assert!(read.stdout.contains("first") && !read.stdout.contains("last"), "{}", read.stdout);
    assert!(read.stderr.starts_with("error: corrupt: "), "{}", read.stderr);
    let read = broker.run("consume t --from 2").await.ok();
    assert!(read.stdout.contains("last"), "{}", read.stdout);
    broker.run("produce t more").await.ok();
    let backup = DataDir::new();
    let message = format!("{file} is corrupt at byte ");
    let to = backup.path().to_str().unwrap();
    let rejected = broker.logmill(&["backup", to]).await.rejected(1, &message);
    assert!(rejected.stderr.contains("inspect repair --accept-loss"), "{}", rejected.stderr);
    let status: Value = broker.run("status -o json").await.json_line();
    let region = &status["corrupt"][0];
    assert!(region["file"].as_str().unwrap().ends_with(&file), "{region}");
    assert_eq!(region["lost"][0], serde_json::json!({"topic":"t","partition":0,"from":1,"to":2}));
    let (_, _, data) = broker.terminate().await;

    let found = PROGRAM.run(&verify).await.rejected(3, ": 1; restore from a backup, or accept");
    assert!(found.stdout.contains(&format!("{file} at byte ")), "{}", found.stdout);
    let found = PROGRAM.run(&["inspect", "verify", &dir, "-o", "json"]).await;
    let reports: Vec<Value> = found.json();
    let findings = reports.iter().flat_map(|report| report["findings"].as_array().unwrap());
    assert_eq!(findings.count(), 1);
    PROGRAM.run(&["inspect", "repair", &dir]).await.rejected(2, "--accept-loss");
    let repaired = PROGRAM.run(&["inspect", "repair", &dir, "--accept-loss"]).await.ok();
    let message = "lost: t/0 from offset 1 to 2 (exclusive)";
    assert!(repaired.stdout.contains(message), "{}", repaired.stdout);
    let found = PROGRAM.run(&verify).await.ok().stdout;
    assert!(found.contains(&format!("accepted: journal/{file} at byte ")), "{found}");
    assert!(found.contains(message) && found.ends_with("accepted losses: 1\n"), "{found}");
    let reports: Vec<Value> =
        PROGRAM.run(&["inspect", "verify", &dir, "-o", "json"]).await.ok().json();
    let findings: Vec<&Value> =
        reports.iter().flat_map(|report| report["findings"].as_array().unwrap()).collect();
    assert_eq!((findings.len(), &findings[0]["accepted"]), (1, &Value::Bool(true)));

    let broker = Broker::start_on(PROGRAM, &data).await;
    let read = broker.run("consume t").await.ok();
    let values = ["first", "last", "more"].map(|value| read.stdout.contains(value));
    assert_eq!(values, [true; 3], "{}", read.stdout);
    let status: Value = broker.run("status -o json").await.json_line();
    assert_eq!(status["corrupt"], Value::Null);

    broker.logmill(&["backup", to]).await.ok();
    let backup = DataDir::restored_from(backup.path());
    let found =
        PROGRAM.run(&["inspect", "verify", backup.path().to_str().unwrap()]).await.ok().stdout;
    assert!(found.contains(&format!("accepted: journal/{file} at byte ")), "{found}");
    let restored = Broker::start_on(PROGRAM, &backup).await;
    assert_eq!(restored.logmill(&["consume", "t"]).await.ok().stdout, read.stdout);
}

#[tokio::test]
async fn the_scrubber_finds_corruption_in_unread_records_unless_disabled() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    for value in ["first", "this one rots", "last"] {
        broker.logmill(&["produce", "t", value]).await.ok();
    }
    let (_, _, data) = broker.terminate().await;
    damage(data.path(), b"this one rots");
    let corrupt = async |broker: &Broker| -> Value {
        let status: Value = broker.json("status").await;
        status["corrupt"].clone()
    };
    let config = Some("scrub_bytes_per_second = 0".to_owned());
    let broker = Broker::start_with(PROGRAM, Setup { config, ..Setup::on(&data) }).await;
    assert_eq!(corrupt(&broker).await, Value::Null);
    broker.terminate().await;
    let broker = Broker::start_on(PROGRAM, &data).await;
    let found = until("the scrubber finds it", async || {
        let found = corrupt(&broker).await;
        (found != Value::Null).then_some(found)
    })
    .await;
    assert_eq!(found[0]["lost"][0]["from"], 1, "{found}");
}

/// The lane of a deployment on a topic with one partition.
async fn lane(broker: &Broker, deployment: &str, topic: &str) -> LaneDescription {
    let lanes = broker.describe(deployment).await.lanes;
    lanes.into_iter().find(|lane| lane.topic.as_str() == topic).unwrap()
}

/// Waits until a lane is halted because of corruption.
async fn halted(broker: &Broker, deployment: &str, topic: &str) -> LaneDescription {
    until("the lane is halted", async || {
        let lane = lane(broker, deployment, topic).await;
        (lane.state == LaneState::Corrupt).then_some(lane)
    })
    .await
}

#[tokio::test]
async fn a_queue_halts_at_a_corrupt_batch_until_the_loss_is_accepted() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.run("queue create q --on in").await.ok();
    for value in ["this one rots", "last"] {
        broker.logmill(&["produce", "in", value]).await.ok();
    }
    let (_, _, data) = broker.terminate().await;
    damage(data.path(), b"this one rots");
    let poll = async |broker: &Broker| {
        let poll = QueuePoll::new("q".parse().unwrap());
        broker.admin().await.poll_queue(poll).await.unwrap();
        lane(broker, "q", "in").await
    };

    let broker = Broker::start_on(PROGRAM, &data).await;
    let halted = until("the lane is halted", async || {
        Some(poll(&broker).await).filter(|lane| lane.state == LaneState::Corrupt)
    })
    .await;
    assert_eq!((halted.cursor.0, halted.lost.unwrap().to.0), (0, 1));
    let shown = broker.run("status").await.ok().stdout;
    assert!(shown.contains("corrupt: q: in/0: ") && !shown.contains("waiting: q"), "{shown}");
    let (_, _, data) = broker.terminate().await;

    PROGRAM.run(&["inspect", "repair", data.path().to_str().unwrap(), "--accept-loss"]).await.ok();
    let broker = Broker::start_on(PROGRAM, &data).await;
    let is_leased = async || Some(poll(&broker).await).filter(|lane| lane.in_flight > 0);
    assert_eq!(until("the next record is leased", is_leased).await.state, LaneState::Running);
}

#[tokio::test]
async fn a_lane_halts_at_a_corrupt_batch_until_the_loss_is_accepted() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.create_topic("other", 1).await;
    let flags = "--on in other --out out --from earliest --paused";
    broker.deploy("m", World::Consumer, &component, flags).await;
    for value in ["0 done", "1 drop", "2 done 1 rots", "3 done"] {
        broker.logmill(&["produce", "in", value]).await.ok();
    }
    let (_, _, data) = broker.terminate().await;
    let file = file_name(&damage(data.path(), b"2 done 1 rots"));

    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.run("module resume m").await.ok();
    broker.logmill(&["produce", "other", "4 done"]).await.ok();
    broker.logmill(&["produce", "in", "5 done"]).await.ok();
    broker.described("m", |status| (status.counts.done, status.counts.dropped) == (2, 1)).await;
    let halted = halted(&broker, "m", "in").await;
    assert_eq!((halted.cursor.0, halted.lost.unwrap().to.0), (2, 3));
    assert_eq!(lane(&broker, "m", "other").await.state, LaneState::Running);
    let reason = "in/0 is corrupt from offset 2 to 3 (exclusive), at byte ";
    for shown in [["module", "describe", "m"].as_slice(), &["status"]] {
        let shown = broker.logmill(shown).await.ok().stdout;
        let fragments = [reason, file.as_str(), "inspect repair --accept-loss"];
        assert!(fragments.iter().all(|fragment| shown.contains(fragment)), "{shown}");
    }
    broker.run("consume in --from 2").await.rejected(1, reason);
    broker.run("trace in 0 2").await.rejected(1, reason);
    let (_, _, data) = broker.terminate().await;

    let dir = data.path().to_str().unwrap();
    PROGRAM.run(&["inspect", "repair", dir, "--accept-loss"]).await.ok();
    let broker = Broker::start_on(PROGRAM, &data).await;
    let counts = broker.settled("m").await.counts;
    assert_eq!((counts.done, counts.dropped, counts.lost, counts.dead_lettered), (4, 1, 1, 0));
    let mut outputs = broker.values("out").await;
    outputs.sort_unstable();
    assert_eq!(
        outputs,
        ["0 done", "3 done", "4 done", "5 done"],
        "each record has exactly one output"
    );
    let (_, _, data) = broker.terminate().await;
    PROGRAM.run(&["inspect", "verify", data.path().to_str().unwrap()]).await.ok();
}

#[tokio::test]
async fn a_reset_that_finds_corrupt_state_changes_nothing() {
    let broker = Broker::start(PROGRAM).await;
    broker.deploy("s", World::Consumer, &guest("stream").await, "--on in --out out").await;
    for (key, script) in [("a", "fill rotting 5"), ("b", "set kept yes")] {
        broker.logmill(&["produce", "in", script, "--key", key]).await.ok();
        broker.settled("s").await;
    }
    let (_, _, data) = broker.terminate().await;
    damage(data.path(), b"rotting");

    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.run("module reset s --to earliest --forget-state --yes").await.rejected(1, "corrupt");
    let (_, _, data) = broker.terminate().await;

    let dir = data.path().to_str().unwrap();
    PROGRAM.run(&["inspect", "repair", dir, "--accept-loss"]).await.ok();
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.run("module resume s").await.ok();
    let state = broker.run("module state s get b").await.ok();
    assert!(state.stdout.contains("kept"), "{state}");
}

#[tokio::test]
async fn only_an_administrator_sees_which_file_is_corrupt() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let flags = "--on in --out out --from earliest --paused";
    broker.deploy("m", World::Consumer, &component, flags).await;
    for value in ["0 done 1 rots", "1 done"] {
        broker.logmill(&["produce", "in", value]).await.ok();
    }
    let (_, _, data) = broker.terminate().await;
    let file = file_name(&damage(data.path(), b"0 done 1 rots"));

    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.run("module resume m").await.ok();
    halted(&broker, "m", "in").await;
    let tenant = broker.with_token("tenant", "--allow consume --allow deploy").await;
    for line in ["consume in --from 0", "module describe m", "status"] {
        for (result, is_named) in [(broker.run(line).await, true), (tenant.run(line).await, false)]
        {
            let shown = format!("{}{}", result.stdout, result.stderr);
            assert!(shown.contains("in/0 is corrupt from offset 0 to 1"), "{line}: {shown}");
            assert_eq!(shown.contains(&file), is_named, "{line}: {shown}");
        }
    }
    let stderr = broker.stderr();
    assert!(stderr.contains(&file), "{stderr}");
}

#[tokio::test]
async fn a_corrupt_dead_letter_is_skipped_but_halts_its_lane_if_already_redriven() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.deploy("m", World::Consumer, &component, "--on in --out out --from earliest").await;
    for value in ["0 reject", "1 reject", "2 reject"] {
        broker.logmill(&["produce", "in", value]).await.ok();
        broker.settled("m").await;
    }
    broker.run("module pause m").await.ok();
    let (_, _, data) = broker.terminate().await;
    damage(data.path(), b"1 reject");

    let broker = Broker::start_on(PROGRAM, &data).await;
    let message = "m.dlq/0 is corrupt from offset 1 to 2 (exclusive)";
    broker.run("dlq show m").await.rejected(1, message);
    let report: Value = broker.run("dlq redrive m -o json").await.json_line();
    assert_eq!(report["redriven"], 2, "a corrupt dead letter is not redriven: {report}");
    let (_, _, data) = broker.terminate().await;
    damage(data.path(), b"2 reject");

    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.run("module resume m").await.ok();
    let reason = halted(&broker, "m", "in").await.waiting.unwrap();
    let message =
        "corrupt: the dead letter of offset 2: m.dlq/0 is corrupt from offset 2 to 3 (exclusive)";
    assert!(reason.starts_with(message), "{reason}");
}

/// Where to flip a bit in an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hit {
    /// In its header: the whole entry is lost.
    Head,
    /// In its batch of one topic: the other batches remain.
    Batch,
}

/// Flips a bit in the newest entry with a record of this topic.
async fn damage_newest(data: &DataDir, topic: &str, hit: Hit) {
    let dump = ["inspect", "dump", data.path().to_str().unwrap(), "-o", "json"];
    let entries: Vec<Value> = PROGRAM.run(&dump).await.ok().json();
    let batches = |entry: &Value| entry["batches"].as_array().unwrap().clone();
    let is_of_topic = |batch: &Value| batch["topic"] == topic;
    let newest = entries.iter().rfind(|entry| batches(entry).iter().any(is_of_topic)).unwrap();
    let number = |value: &Value| usize::try_from(value.as_u64().unwrap()).unwrap();
    let path = data.path().join(newest["file"].as_str().unwrap());
    let intact = std::fs::read(&path).unwrap();
    let flip = |in_entry: usize| {
        let mut file = intact.clone();
        file[number(&newest["position"]) + in_entry] ^= 1;
        std::fs::write(&path, file).unwrap();
    };
    if let Hit::Head = hit {
        return flip(30);
    }
    // Rows and packed batches vary in size, so the dump must tell which byte belongs to the batch.
    for in_entry in (0..number(&newest["bytes"])).step_by(8).rev() {
        flip(in_entry);
        let entries: Vec<Value> = PROGRAM.run(&dump).await.json();
        let is_hit = |batch: Value| is_of_topic(&batch) && batch["records"].is_null();
        if entries.iter().flat_map(batches).any(is_hit) {
            return;
        }
    }
    panic!("no byte of the entry belongs to {topic}");
}

#[tokio::test]
async fn a_lane_with_a_corrupt_cursor_stays_halted_until_the_loss_is_accepted() {
    let component = guest("scripted").await;
    for hit in [Hit::Head, Hit::Batch] {
        let broker = Broker::start(PROGRAM).await;
        broker.create_topic("in", 1).await;
        let flags = "--on in --out out --from earliest";
        broker.deploy("m", World::Consumer, &component, flags).await;
        for value in ["0 done", "1 done", "2 done"] {
            broker.logmill(&["produce", "in", value]).await.ok();
            broker.settled("m").await;
        }
        broker.run("module pause m").await.ok();
        // Later entries prove that the cursor was durable, and where the topic ended.
        broker.logmill(&["produce", "in", "3 done"]).await.ok();
        broker.create_topic("other", 1).await;
        let data = broker.kill().await;
        damage_newest(&data, "_cursors", hit).await;

        let mut end = None;
        for start in 0..2 {
            let broker = Broker::start_on(PROGRAM, &data).await;
            let resumed = broker.run("module resume m").await.ok().stdout;
            let fragments = [
                "resumed m, but all its lanes are halted",
                "in/0 is halted: corrupt: _cursors/0 is",
                "inspect repair --accept-loss",
            ];
            assert!(fragments.iter().all(|fragment| resumed.contains(fragment)), "{resumed}");
            assert!(!resumed.contains("--skip-lost"), "{resumed}");
            let listed = broker.run("module ls").await.ok().stdout;
            assert!(listed.contains("halted: 1 of 1 lanes corrupt"), "{listed}");
            let halted = halted(&broker, "m", "in").await;
            assert_eq!(halted.cursor.0, 2, "{hit:?}");
            let reason = halted.waiting.unwrap();
            let fragments =
                ["_cursors/0 is corrupt from offset ", ".journal", "inspect repair --accept"];
            assert!(fragments.iter().all(|fragment| reason.contains(fragment)), "{reason}");
            let status = broker.run("status").await.ok().stdout;
            assert!(status.contains("lost: _cursors/0 from offset "), "{status}");
            broker.logmill(&["produce", "in", &format!("{} done", 4 + start)]).await.ok();
            // Another lane on the same records continues.
            if start == 0 {
                let flags = "--on in --out next --from 3";
                broker.deploy("n", World::Consumer, &component, flags).await;
            }
            broker.settled("n").await;
            let out = broker.admin().await.topic("out".parse().unwrap()).await.unwrap();
            let now = out.partitions[0].end;
            assert_eq!(*end.get_or_insert(now), now, "{hit:?}: no record is reprocessed");
            broker.terminate().await;
        }

        let dir = data.path().to_str().unwrap();
        PROGRAM.run(&["inspect", "repair", dir, "--accept-loss"]).await.ok();
        let broker = Broker::start_on(PROGRAM, &data).await;
        let counts = broker.settled("m").await.counts;
        assert_eq!((counts.done, counts.lost), (6, 0), "{hit:?}");
        // Records after the previous cursor are reprocessed. Their outputs are duplicated unless
        // they were lost with the cursor.
        let mut expected = vec!["0 done", "1 done", "2 done"];
        expected.truncate(if hit == Hit::Head { 2 } else { 3 });
        expected.extend(["2 done", "3 done", "4 done", "5 done"]);
        assert_eq!(broker.values("out").await, expected, "{hit:?}");
        assert_eq!(broker.values("next").await, ["3 done", "4 done", "5 done"]);
    }
}

#[tokio::test]
async fn no_request_of_a_module_is_sent_while_the_withdrawals_of_a_repair_are_lost() {
    let receiver = Receiver::start(|_, _| Reply::status(404)).await;
    let component = guest("stream").await;
    let broker = Broker::start(PROGRAM).await;
    let flags = format!("--on in --out out {}", receiver.grants());
    broker.deploy("m", World::Consumer, &component, &flags).await;
    let script = format!("old http {}; new http {}", receiver.url("/old"), receiver.url("/new"));
    let produce = ["produce", "in", script.as_str(), "--key", "ada"];
    broker.logmill(&produce).await.ok();
    broker.described("m", |found| found.open_dead_letters == 1).await;
    broker.deploy("m", World::Consumer, &component, "--config fixed=1").await;
    assert_eq!(broker.incomplete_repair("m --from earliest").await.counts.requests_withdrawn, 1);
    // A later entry proves that the withdrawal was durable.
    broker.create_topic("other", 1).await;
    let data = broker.kill().await;
    damage_newest(&data, "_discards", Hit::Batch).await;

    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.logmill(&produce).await.ok();
    let requests = broker.settled("m").await.requests.unwrap();
    let reason = requests.reason.unwrap();
    assert!(reason.contains("_discards/0 is corrupt"), "{reason}");
    assert_eq!((requests.waiting, receiver.received(1).await.len()), (1, 1));
    broker.terminate().await;

    PROGRAM.run(&["inspect", "repair", data.path().to_str().unwrap(), "--accept-loss"]).await.ok();
    let _broker = Broker::start_on(PROGRAM, &data).await;
    assert_eq!(receiver.received(2).await[1].target, "POST /new");
}

#[tokio::test]
async fn a_lane_that_lost_its_only_cursor_is_halted_until_it_is_reset() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.logmill(&["produce", "in", "0 done"]).await.ok();
    let flags = "--on in --out out --from earliest --paused";
    broker.deploy("m", World::Consumer, &component, flags).await;
    broker.create_topic("other", 1).await;
    let data = broker.kill().await;
    damage_newest(&data, "_cursors", Hit::Batch).await;

    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.run("module resume m").await.ok();
    let reason = halted(&broker, "m", "in").await.waiting.unwrap();
    assert!(reason.contains("_cursors/0 is corrupt from offset 0 to 1 (exclusive)"), "{reason}");
    broker.run("module reset m --to earliest --yes").await.rejected(1, &reason);
    let (_, _, data) = broker.terminate().await;
    let dir = data.path().to_str().unwrap();
    PROGRAM.run(&["inspect", "repair", dir, "--accept-loss"]).await.ok();

    for flags in ["--max-attempts 3", "--max-attempts 4"] {
        let broker = Broker::start_on(PROGRAM, &data).await;
        // A new version does not invent a cursor.
        broker.deploy("m", World::Consumer, &component, flags).await;
        let reason = halted(&broker, "m", "in").await.waiting.unwrap();
        let message = "`logmill module reset m --topic in --partition 0 --to POSITION`";
        assert!(reason.contains(message), "{reason}");
        broker.terminate().await;
    }
    let broker = Broker::start_on(PROGRAM, &data).await;
    let reset = "module reset m --topic in --partition 0 --to earliest --yes";
    broker.logmill(&reset.split(' ').collect::<Vec<_>>()).await.ok();
    assert_eq!(broker.settled("m").await.counts.done, 1);
    let data = broker.kill().await;
    let broker = Broker::start_on(PROGRAM, &data).await;
    assert_eq!(broker.settled("m").await.counts.done, 1);
    assert_eq!(broker.values("out").await, ["0 done"]);
}

#[tokio::test]
async fn inspect_reports_why_it_cannot_read_a_directory() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.run("backup /proc/none").await.rejected(1, "choose a directory that the broker");
    let (_, _, data) = broker.terminate().await;
    let dir = data.path().to_str().unwrap();
    let dump = |topic| ["inspect", "dump", dir, "--topic", topic];
    PROGRAM.run(&dump("nope")).await.rejected(1, "topic nope never existed in ");
    PROGRAM.run(&dump("_catalog")).await.ok();
    for entry in std::fs::read_dir(data.path().join("journal")).unwrap() {
        std::fs::remove_file(entry.unwrap().path()).unwrap();
    }
    let message = "it has views/state, but no journal file";
    PROGRAM.run(&["inspect", "verify", dir]).await.rejected(1, message);
    PROGRAM.run(&["inspect", "repair", dir, "--accept-loss"]).await.rejected(1, message);
}

#[tokio::test]
#[ignore = "needs the permission to mount"]
async fn inspect_works_on_a_read_only_disk() {
    let data = DataDir::on_small_disk(1 << 30);
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.create_topic("t", 1).await;
    broker.run("produce t hello").await.ok();
    broker.terminate().await;
    data.set_writable(false);
    let dir = data.path().to_str().unwrap();
    PROGRAM.run(&["inspect", "verify", dir]).await.ok();
    let dump = PROGRAM.run(&["inspect", "dump", dir, "--topic", "t"]).await.ok();
    assert!(dump.stdout.contains("t/0 0: hello"), "{}", dump.stdout);
    let message = "Read-only file system (os error 30); mount it writable";
    PROGRAM.run(&["inspect", "repair", dir, "--accept-loss"]).await.rejected(1, message);
}

/// The journal files, oldest first.
fn journal(data: &DataDir) -> Vec<PathBuf> {
    let files = std::fs::read_dir(data.path().join("journal")).unwrap();
    let paths = files.map(|entry| entry.unwrap().path());
    let mut paths: Vec<_> = paths
        .filter(|path| path.extension().is_some_and(|extension| extension == "journal"))
        .collect();
    paths.sort_unstable();
    paths
}

/// Destroys both copies of a file's header.
fn destroy_header(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[..4096].fill(0);
    std::fs::write(path, bytes).unwrap();
}

/// The lost offset ranges of these corrupt regions, sorted.
fn lost(regions: &[&Value]) -> Vec<String> {
    let lost = regions.iter().flat_map(|region| region["lost"].as_array().unwrap());
    let mut lost: Vec<String> = lost.map(ToString::to_string).collect();
    lost.sort_unstable();
    lost
}

/// A data directory after two starts; each created a topic and a record in its own file.
async fn two_files() -> DataDir {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("old", 1).await;
    broker.run("produce old hello").await.ok();
    let (_, _, data) = broker.terminate().await;
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.create_topic("new", 1).await;
    broker.run("produce new hello").await.ok();
    broker.terminate().await;
    data
}

const UNKNOWN: &str = "topics and deployments created, changed or deleted there are unknown";
const CONSEQUENCE: &str = "discards all topics and deployments that are no longer known";

#[tokio::test]
async fn a_loss_in_the_catalog_is_reported_with_its_consequences() {
    let data = two_files().await;
    std::fs::remove_dir_all(data.path().join("views")).unwrap();
    destroy_header(&journal(&data)[0]);
    let dir = data.path().to_str().unwrap();
    let verify = ["inspect", "verify", dir];
    let found =
        PROGRAM.run(&verify).await.rejected(3, "restore from a backup, or restore the missing");
    assert!(found.stderr.contains(CONSEQUENCE) && found.stdout.contains(UNKNOWN), "{found:?}");
    let reports: Vec<Value> = PROGRAM.run(&[&verify[..], &["-o", "json"]].concat()).await.json();
    let findings = reports.iter().flat_map(|report| report["findings"].as_array().unwrap());
    let found = lost(&findings.collect::<Vec<_>>());

    let broker = Broker::start_on(PROGRAM, &data).await;
    assert!(broker.stderr().contains(UNKNOWN), "{}", broker.stderr());
    let shown = broker.run("status").await.ok().stdout;
    let fragments =
        ["lost: _catalog/0 from offset 0 to 1 (exclusive): topics", UNKNOWN, CONSEQUENCE];
    assert!(fragments.iter().all(|fragment| shown.contains(fragment)), "{shown}");
    let status: Value = broker.run("status -o json").await.json_line();
    let regions: Vec<&Value> = status["corrupt"].as_array().unwrap().iter().collect();
    assert_eq!(lost(&regions), found, "status and verify report the same losses");
    for args in [&["consume", "old"][..], &["produce", "old", "x"], &["topic", "describe", "old"]] {
        let message = "cannot determine whether topic old exists: the catalog is corrupt; run `logmill status`";
        broker.logmill(args).await.rejected(1, message);
    }
    let message = "cannot determine whether deployment m exists";
    broker.run("module describe m").await.rejected(1, message);
    broker.run("topic create old").await.rejected(1, UNKNOWN);
    broker.run("produce new x").await.ok();
    broker.terminate().await;

    std::fs::remove_file(&journal(&data)[0]).unwrap();
    let found = PROGRAM.run(&verify).await.rejected(3, CONSEQUENCE);
    assert!(found.stdout.contains("entries 1 to ") && found.stdout.contains(UNKNOWN), "{found:?}");
    let repaired = PROGRAM.run(&["inspect", "repair", dir, "--accept-loss"]).await.ok();
    assert!(repaired.stdout.contains(UNKNOWN), "{}", repaired.stdout);
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.run("consume old").await.rejected(1, "topic old does not exist");
    broker.run("consume new").await.ok();
}

/// The snapshot of the catalog has a topic whose records are all lost. Accepting the loss includes
/// its offsets, so that they are not reused.
#[tokio::test]
async fn a_lost_topic_that_only_the_snapshot_has_is_reported_and_accepted() {
    let data = two_files().await;
    std::fs::remove_file(&journal(&data)[0]).unwrap();
    let dir = data.path().to_str().unwrap();
    let found = PROGRAM.run(&["inspect", "verify", dir]).await.rejected(3, CONSEQUENCE);
    assert!(found.stdout.contains("lost: old/0 from offset 0 to"), "{}", found.stdout);
    let repaired = PROGRAM.run(&["inspect", "repair", dir, "--accept-loss"]).await.ok();
    assert!(repaired.stdout.contains("lost: old/0 from offset 0 to"), "{}", repaired.stdout);
    let broker = Broker::start_on(PROGRAM, &data).await;
    let report: Value = broker.run("produce old x -o json").await.json_line();
    assert!(report["offset"].as_u64().unwrap() > 0, "{report}");
}

/// If the number of lost records is unknown, end offsets skip past the highest possible one. The
/// skipped offsets do not count as records, lag or open dead letters.
#[tokio::test]
async fn offsets_skipped_after_a_loss_are_not_counted() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.deploy("m", World::Consumer, &component, "--on in --out out --from earliest").await;
    let (_, _, data) = broker.terminate().await;
    let broker = Broker::start_on(PROGRAM, &data).await;
    for value in ["0 done", "1 reject"] {
        broker.logmill(&["produce", "in", value]).await.ok();
    }
    broker.settled("m").await;
    broker.terminate().await;
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.create_topic("other", 1).await;
    broker.terminate().await;
    destroy_header(&journal(&data)[1]);

    let dir = data.path().to_str().unwrap();
    for is_accepted in [false, true] {
        if is_accepted {
            PROGRAM.run(&["inspect", "repair", dir, "--accept-loss"]).await.ok();
        }
        let broker = Broker::start_on(PROGRAM, &data).await;
        let status: Value = broker.run("status -o json").await.json_line();
        assert_eq!((&status["lag"], &status["open_dead_letters"]), (&0.into(), &0.into()));
        let topics = status["topics"].as_array().unwrap();
        for topic in topics.iter().filter(|topic| topic["name"] != "other") {
            let partition = &topic["partitions"][0];
            assert!(partition["end"].as_u64() > Some(1_000_000), "{partition}");
            let records = partition["end"].as_u64().unwrap() - partition["start"].as_u64().unwrap();
            assert_eq!(partition["lost"], records, "{partition}");
        }
        let shown = broker.run("topic describe in").await.ok().stdout;
        let row = shown.lines().last().unwrap();
        let cells: Vec<&str> = row.split_whitespace().collect();
        assert_eq!(cells[3], "0", "{shown}");
        broker.terminate().await;
    }
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.logmill(&["produce", "in", "2 reject"]).await.ok();
    assert_eq!(broker.settled("m").await.counts.dead_lettered, 1);
    let status: Value = broker.run("status -o json").await.json_line();
    assert_eq!(status["open_dead_letters"], 1);
}

#[tokio::test]
async fn a_foreign_file_is_reported_by_name_without_suggesting_a_repair() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let (_, _, data) = broker.terminate().await;
    let dir = data.path().to_str().unwrap();
    for (foreign, message) in [
        ("journal/notes.txt", "move it elsewhere"),
        ("backup-incomplete", "run `logmill restore` again"),
    ] {
        let path = data.path().join(foreign);
        std::fs::write(&path, "notes").unwrap();
        let advice = "no broker can start on it, even after a repair";
        let found = PROGRAM.run(&["inspect", "verify", dir]).await.rejected(3, advice);
        assert!(found.stdout.contains(message), "{}", found.stdout);
        PROGRAM.run(&["inspect", "repair", dir, "--accept-loss"]).await.rejected(1, message);
        std::fs::remove_file(&path).unwrap();
    }
    let name = "00000000000000000900-00000000000000000007.journal";
    let path = data.path().join("journal").join(name);
    std::fs::write(&path, "notes").unwrap();
    let broker = Broker::start_on(PROGRAM, &data).await;
    let stderr = broker.stderr();
    let line = stderr.lines().find(|line| line.contains("WARN") && line.contains(name));
    assert!(line.is_some_and(|line| line.contains("kept in a .torn file")), "{stderr}");
    let kept = std::fs::read(path.with_extension("journal.torn")).unwrap();
    assert_eq!((kept.as_slice(), path.exists()), (&b"notes"[..], false));
}

/// The newest file is missing with its index: only the snapshot proves that it existed.
#[tokio::test]
async fn a_start_is_rejected_if_entries_before_the_snapshot_are_missing() {
    let data = two_files().await;
    let newest = journal(&data)[1].clone();
    std::fs::remove_file(newest.with_extension("index")).unwrap();
    std::fs::remove_file(newest).unwrap();
    let exit = Broker::try_start(PROGRAM, Setup::on(&data)).await.unwrap_err();
    for fragment in ["views/state was written after entry", "put it back", "inspect repair"] {
        assert!(exit.stderr.contains(fragment), "{fragment} is not in: {}", exit.stderr);
    }
    let dir = data.path().to_str().unwrap();
    let found = PROGRAM
        .run(&["inspect", "verify", dir])
        .await
        .rejected(3, "restore from a backup, or restore the");
    assert!(found.stdout.contains("the number is unknown"), "{found:?}");
    PROGRAM.run(&["inspect", "repair", dir, "--accept-loss"]).await.ok();
    PROGRAM.run(&["inspect", "verify", dir]).await.ok();
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.run("consume old").await.ok();
}

/// Modules remain, but the log is missing.
#[tokio::test]
async fn a_directory_with_modules_and_without_a_journal_is_rejected() {
    let data = two_files().await;
    for dir in ["journal", "views"] {
        std::fs::remove_dir_all(data.path().join(dir)).unwrap();
    }
    let modules = data.path().join("modules");
    std::fs::create_dir_all(&modules).unwrap();
    std::fs::write(modules.join(format!("{}.wasm", "0".repeat(64))), "a module").unwrap();
    let exit = Broker::try_start(PROGRAM, Setup::on(&data)).await.unwrap_err();
    assert!(exit.stderr.contains("the data directory is incomplete"), "{}", exit.stderr);
}
