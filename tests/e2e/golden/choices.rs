//! The choices in the golden data, and what honors them. `tests/golden/choices.rs` writes them.

use logmill_log::FORMAT_VERSION;
use logmill_tests::golden::{Store, produce};
use logmill_tests::{Broker, DataDir, START_TIME_VARIABLE};
use serde_json::Value;

use super::unpack_format;
use crate::PROGRAM;

/// The first format that has these choices.
const FIRST_FORMAT: u8 = 32;
const HOUR_MS: u64 = 3_600_000;

#[tokio::test]
async fn the_choices_of_golden_data_stay_in_effect() {
    for format in FIRST_FORMAT..=FORMAT_VERSION {
        let golden = unpack_format(format);
        let path = golden.path().join("choices");
        let time = std::fs::read_to_string(path.with_extension("time")).unwrap();
        let later = time.trim().parse::<u64>().unwrap() + 3 * HOUR_MS;
        let log = DataDir::copy_of(&path).copy_of_log();
        let mut setup = Store::Directory.setup(&log);
        setup.variables.push((START_TIME_VARIABLE.to_owned(), later.to_string()));
        let broker = Broker::start_with(PROGRAM, setup).await;
        broker.run("clock accept --yes").await.ok();
        topics_continue(&broker).await;
        modules_continue(&broker).await;
    }
}

async fn topics_continue(broker: &Broker) {
    broker.run("produce paid once --idempotency-key p1").await.ok();
    assert_eq!(broker.values("paid").await, ["once"]);
    assert_eq!(broker.run("consume paid --group readers").await.ok().stdout, "");
    assert_eq!(broker.json::<Value>("cron ls").await["missed"], "latest");

    broker.run("queue create late --on unchosen").await.rejected(1, "--on-unprocessed wait");
    broker.run("clean").await.ok();
    assert_eq!(broker.values("held").await, ["unprocessed"]);
    assert_eq!(broker.values("rejecter.dlq").await, ["open reject"]);

    let fixed = "binding create large --on orders --out large --where int(value.amount)>100 --yes";
    broker.run(fixed).await.ok();
    broker.run("dlq redrive large").await.ok();
    assert_eq!(broker.values("large").await, [r#"{"amount":"2500"}"#]);
}

async fn modules_continue(broker: &Broker) {
    // Its period has ended, so its second attempt is the last.
    assert_eq!(broker.settled("waiter").await.counts.dead_lettered, 1);

    produce(broker, "a", "k", &["repeated once 17"]).await;
    produce(broker, "b", "k", &["other once 17"]).await;
    broker.settled("claimer").await;
    assert_eq!(broker.values("claimed").await, ["first once 17", "other once 17"]);

    produce(broker, "events", "k", &["claim 1; say freed", "claim 2; say taken", "left l"]).await;
    broker.described("freer", |freer| freer.counts.done >= 5).await;
    assert_eq!(broker.corrected("said").await, ["k a", "k freed", "k l=r"]);
}
