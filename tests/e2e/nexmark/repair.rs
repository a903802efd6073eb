//! A last stage fails on 5 % of its records and miscomputes another 5 %. After its repair, the state equals that of
//! a correct run, and the corrected outputs equal DuckDB's.

use std::fs;
use std::time::SystemTime;

use futures_util::future::join_all;
use logmill_client::{ReplayState, StartPosition, Timestamp};
use logmill_tests::{Broker, ObjectStore, START_TIME_VARIABLE, Setup, until};
use logmill_wire::RepairSummary;
use serde_json::json;

use super::{Run, has_caught_up, has_finished, wait_until_all};

/// Hopping windows, a join in windows, sessions and an interval join.
const QUERIES: [&str; 4] = ["q5", "q8", "q11", "q20"];
/// The topics that their last stages read.
const INPUTS: [&str; 5] = ["q5.counts", "q8.by-person", "q11.by-bidder", "auction", "bid"];
const SOAK_EVENTS: usize = 100_000;
const BUG: &str = "--config bug_one_in=20";
const FIX: &str = "--remove-config bug_one_in";

/// Keeps only these queries. Each last stage gets a copy `QUERY.correct`, which never has the bug.
fn with_correct_copies(project: &str) -> String {
    let project = project.replace("${NEXMARK_PARTITIONS:-2}", "3");
    let mut tables = project.split("[[module]]");
    let mut kept = vec![tables.next().unwrap().to_owned()];
    for table in tables {
        let stage = table.split('"').nth(1).unwrap();
        if QUERIES.contains(&stage) {
            kept.push(format!("{table}max_attempts = 1\nstate_history = \"20m\"\n"));
            // The name and the output.
            kept.push(table.replacen(&format!("{stage}\""), &format!("{stage}.correct\""), 2));
        } else if INPUTS.contains(&stage) {
            kept.push(table.to_owned());
        }
    }
    kept.join("[[module]]")
}

async fn redeploy(run: &Run, broker: &Broker, flags: &str) {
    let component = run.dir.path().join("queries.wasm");
    for query in QUERIES {
        broker.run(&format!("module deploy {query} {} {flags}", component.display())).await.ok();
    }
}

/// Waits until a query has the state of its correct copy, and returns the number of entries.
async fn assert_correct_state(broker: &Broker, query: &str) -> usize {
    let state =
        async |name: &str| broker.run(&format!("module state {name} ls -o json")).await.ok().stdout;
    // The two may be at different watermarks for a moment.
    until(&format!("{query} has the correct state"), async || {
        let found = state(query).await;
        (found == state(&format!("{query}.correct")).await).then(|| found.lines().count())
    })
    .await
}

/// Checks the results of repairs from this position, once all windows have closed.
async fn assert_correct_results(run: &Run, broker: &Broker, from: StartPosition) {
    for stage in wait_until_all(broker, has_finished).await {
        assert!(has_finished(&stage) && stage.open_dead_letters == 0, "{stage:?}");
    }
    for query in QUERIES {
        let values = broker.corrected(query).await;
        let lines = Vec::from_iter(values.iter().map(|value| json!({"value": value}).to_string()));
        fs::write(run.file(query), lines.join("\n")).unwrap();
    }
    run.check(&QUERIES).await.ok();
    for query in QUERIES {
        broker.run(&format!("replay {query} --from {from} --apply --dry-run")).await.ok();
    }
}

#[tokio::test]
#[ignore = "long; needs duckdb"]
async fn long_running_one_command_repairs_a_query_whose_windows_have_closed() {
    let run = Run::new(SOAK_EVENTS, with_correct_copies).await;
    let broker = run.deploy(Setup::default()).await;
    redeploy(&run, &broker, BUG).await;
    run.produce_part(&broker, 0, 1).await;
    run.close_windows(&broker).await;
    wait_until_all(&broker, has_finished).await;

    redeploy(&run, &broker, FIX).await;
    let mut total = RepairSummary::default();
    for query in QUERIES {
        let counts = broker.repair(&format!("{query} --from earliest")).await.counts;
        assert!(counts.dead_letters_closed > 0, "{query}: {counts:?}");
        total.add(RepairSummary { counts, ..RepairSummary::default() });
    }
    assert!(total.counts.outputs_retracted > 0 && total.counts.outputs_added > 0, "{total:?}");
    assert_correct_results(&run, &broker, StartPosition::Earliest).await;
}

#[tokio::test]
#[ignore = "long; needs duckdb"]
async fn long_running_a_repair_on_three_shards_survives_traffic_kills_and_the_loss_of_earlier_history()
 {
    const PARTS: usize = 8;
    let run = Run::new(SOAK_EVENTS, with_correct_copies).await;
    let store = ObjectStore::directory();
    let flags = vec!["--store".to_owned(), store.url(), "--shards=3".to_owned()];
    let setup = Setup { flags, ..Setup::default() };

    // The correct version has run 40 minutes ago. Only its state remains.
    let now = Timestamp(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap());
    let (earlier_ms, from) = (now.0 - 40 * 60_000, StartPosition::Time(now));
    let variables = vec![(START_TIME_VARIABLE.to_owned(), earlier_ms.to_string())];
    let broker = run.deploy(Setup { variables, ..setup.clone() }).await;
    run.produce_part(&broker, 0, PARTS).await;
    wait_until_all(&broker, has_caught_up).await;
    broker.terminate().await;
    let broker = Broker::start_with(run.program, setup.clone()).await;
    let admin = broker.admin().await;
    for topic in INPUTS {
        broker
            .run(&format!("topic alter {topic} --retention-time 20m --on-unprocessed drop --yes"))
            .await
            .ok();
        until("retention removes records", async || {
            let partitions = admin.topic(topic.parse().unwrap()).await.unwrap().partitions;
            partitions.iter().any(|partition| partition.start.0 > 0).then_some(())
        })
        .await;
    }

    redeploy(&run, &broker, BUG).await;
    for part in 1..PARTS - 2 {
        run.produce_part(&broker, part, PARTS).await;
    }
    wait_until_all(&broker, has_caught_up).await;
    redeploy(&run, &broker, FIX).await;

    // Records arrive and the broker is killed, both before and after the confirmation.
    run.produce_part(&broker, PARTS - 2, PARTS).await;
    let repairs = join_all(QUERIES.map(|query| broker.start_repair(query, from))).await;
    broker.kill().await;
    let broker = Broker::start_with(run.program, setup.clone()).await;
    for repair in &repairs {
        broker.replay_reaches(*repair, ReplayState::Ready).await;
    }
    run.produce_part(&broker, PARTS - 1, PARTS).await;
    for repair in &repairs {
        broker.confirm_repair(*repair).await;
    }
    broker.kill().await;

    let broker = Broker::start_with(run.program, setup).await;
    let mut total = RepairSummary::default();
    for repair in repairs {
        total.add(broker.replay_reaches(repair, ReplayState::Done).await.repair.unwrap());
    }
    assert!(total.counts.keys_added > 0 && total.counts.outputs_retracted > 0, "{total:?}");
    wait_until_all(&broker, has_caught_up).await;
    let entries = join_all(QUERIES.map(|query| assert_correct_state(&broker, query))).await;
    assert!(entries.iter().sum::<usize>() > 0);
    run.close_windows(&broker).await;
    assert_correct_results(&run, &broker, from).await;
}
