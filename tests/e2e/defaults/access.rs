//! Erasures that leave a key behind, the token that a command uses, and what a token may do.

use std::path::Path;

use bytes::Buf as _;
use logmill_client::{ErrorCode, World, ops};
use logmill_model::Offset;
use logmill_tests::kafka::{Api, Connection, after_partition, fields};
use logmill_tests::{Broker, CommandResult, Connector, guest, until};
use logmill_wire::{ErasureReport, TopicPartition};
use serde_json::Value;

use crate::PROGRAM;

const GROUP_AUTHORIZATION_FAILED: i16 = 30;

/// Starts a broker with one topic that has these records.
async fn start_with(topic: &str, values: &[&str]) -> Broker {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic(topic, 1).await;
    broker.produce(topic, values).await;
    broker
}

/// Starts a broker in which `orders` feeds `invoices` and `refunds`, and `invoices` feeds `archive`.
/// All but `refunds` have the key `ada`.
async fn start_pipeline() -> Broker {
    let broker = Broker::start(PROGRAM).await;
    for line in [
        "binding create bill --on orders --out invoices",
        "binding create refund --on orders --out refunds --where value<0",
        "binding create keep --on invoices --out archive",
        "produce orders 1 --key ada",
        "produce orders 2 --key bob",
    ] {
        broker.run(line).await.ok();
    }
    until("the last stage has the records", async || {
        (broker.values("archive").await.len() == 2).then_some(())
    })
    .await;
    broker
}

#[tokio::test]
async fn an_erasure_names_the_fed_topics_that_keep_the_key_and_does_not_erase_them() {
    let broker = start_pipeline().await;
    let erased = broker.run("erase ada --topic orders --yes").await;
    let erased = erased.rejected(4, "topic invoices has 1 record with the keys");
    assert!(erased.stderr.contains("topic archive has 1 record"), "{erased}");
    assert!(!erased.to_string().contains("refunds"), "{erased}");
    assert_eq!(broker.values("orders").await, ["2"]);
    assert_eq!(broker.values("archive").await, ["1", "2"]);

    let second = broker.run("erase ada --topic orders --topic invoices --yes -o json").await;
    assert_eq!(second.code, Some(4), "{second}");
    let remaining = second.json_line::<ErasureReport>().remaining_topics;
    let remaining = remaining.iter().map(|topic| (topic.name.as_str(), topic.records));
    assert_eq!(Vec::from_iter(remaining), [("archive", 1)]);
    assert!(broker.run("audit").await.ok().stdout.contains("erasure=2 incomplete=true"));

    broker.run("erase ada --topic orders --topic archive --yes").await.ok();
    assert_eq!(broker.values("archive").await, ["2"]);

    // A delayed record would bring the key back.
    broker.run("produce invoices 3 --key ada --delay 1h").await.ok();
    broker.run("erase ada --topic orders --yes").await.rejected(4, "topic invoices has 1 record");
}

#[tokio::test]
async fn an_erasure_reveals_nothing_about_the_records_that_a_token_may_not_read() {
    let broker = start_pipeline().await;
    let flags = "--grant admin:topic:orders --grant produce:topic:invoices";
    let tenant = broker.with_token("shop", flags).await;
    for key in ["ada", "nobody"] {
        let erased = tenant.run(&format!("erase {key} --topic orders --yes -o json")).await;
        let erased = erased.rejected(4, "topics that this token may not see may have the keys");
        assert!(!erased.to_string().contains("archive"), "{erased}");
        let report: ErasureReport = erased.json_line();
        let [invoices] = &report.remaining_topics[..] else { panic!("{erased}") };
        assert_eq!((invoices.records, invoices.is_partly_counted), (0, true));
        assert!(report.feeds_hidden_topics);
    }
}

#[tokio::test]
async fn the_preview_of_an_erasure_counts_pending_timers_apart_from_entries() {
    let broker = Broker::start(PROGRAM).await;
    let flags = "--on in --out out --event-time create-time --grace 0s";
    broker.deploy("s", World::Consumer, &guest("stream").await, flags).await;
    for script in [
        "set address elm",
        "timer remind processing +3600000 say late",
        "timer expire processing +3600000 say gone",
    ] {
        broker.logmill(&["produce", "in", script, "--key", "ada"]).await.ok();
    }
    broker.settled("s").await;

    let preview: ErasureReport = broker.json("erase ada --topic in --dry-run").await;
    assert_eq!((preview.modules[0].entries, preview.modules[0].timers), (Some(1), Some(2)));
    let erased = broker.run("erase ada --topic in --yes").await.ok();
    assert!(erased.stdout.contains("cancel 2 pending timers of s"), "{erased}");
}

#[tokio::test]
async fn the_token_of_the_environment_is_never_replaced_by_that_of_a_connection_file() {
    let broker = start_with("orders", &["kept"]).await;
    let reader = broker.with_token("reader", "--allow consume --topic orders").await;
    let file = broker.connection().path.as_str();
    let project = tempfile::tempdir().unwrap();
    std::fs::create_dir(project.path().join(".logmill")).unwrap();
    std::fs::copy(Path::new(file), project.path().join(".logmill/connection.json")).unwrap();
    let run = async |line: &str, variables: &[(&str, &str)]| {
        let mut command = PROGRAM.command_line(project.path(), &format!("logmill {line}"));
        command.env("LOGMILL_TOKEN", reader.token()).envs(variables.iter().copied());
        CommandResult::run(&mut command, b"").await
    };

    let delete = "topic delete orders --yes";
    run(&format!("{delete} --connect {file}"), &[]).await.rejected(1, "token reader lacks");
    run(delete, &[("LOGMILL_CONNECT", file)]).await.rejected(1, "token reader lacks");
    run(delete, &[]).await.rejected(1, "LOGMILL_TOKEN differs from the token in");
    run(delete, &[("LOGMILL_TOKEN", "")]).await.rejected(1, "LOGMILL_TOKEN is empty");
    let read = run("consume orders", &[("LOGMILL_CONNECT", file)]).await.ok();
    assert!(read.stdout.contains("kept"), "{read}");
}

#[tokio::test]
async fn a_token_gets_all_topics_only_on_request() {
    let broker = start_with("salaries", &["secret"]).await;
    let shop = broker.with_token("shop", "--allow consume --topic orders").await;
    for line in [
        "token create other --allow consume",
        "token create other --allow monitor --allow consume --grant consume:topic:orders",
        "token create shop --allow consume --replace",
        "token alter shop --allow consume --yes",
    ] {
        broker.run(line).await.rejected(2, "--topic '*'");
    }
    shop.run("consume salaries").await.rejected(1, "lacks the consume right");

    broker.run("token alter shop --allow consume --topic * --yes").await.ok();
    assert_eq!(shop.values("salaries").await, ["secret"]);
    broker.run("token create prometheus --allow monitor").await.ok();
}

/// Reads `orders` as a member of a group, and returns the values.
async fn consume(client: &Connector, group: &str) -> Vec<String> {
    let consumed = client.run(&format!("consume orders --group {group} -o json")).await.ok();
    consumed.json::<Value>().iter().map(|record| record["value"].to_string()).collect()
}

/// Commits an offset in `orders` without being a member, and returns Kafka's error code.
async fn commit(kafka: &mut Connection, group: &str, offset: i64) -> i16 {
    let request = fields().string(group).partition("orders").i64(offset).string("");
    after_partition(kafka.call(Api::OffsetCommit, 0, &request).await).get_i16()
}

/// Like [`commit`], in a transaction that it then commits.
async fn commit_in_transaction(kafka: &mut Connection, id: &str, group: &str, offset: i64) -> i16 {
    let request = fields().string(id).i32(60_000);
    let mut response = kafka.call(Api::InitProducerId, 0, &request).await.slice(4..);
    assert_eq!(response.get_i16(), 0);
    let (producer, epoch) = (response.get_i64(), response.get_i16());
    let own = || fields().string(id).i64(producer).i16(epoch);
    let added = kafka.call(Api::AddOffsetsToTxn, 0, &own().string(group)).await;
    assert_eq!(added.slice(4..).get_i16(), 0);

    let request = fields().string(id).string(group).i64(producer).i16(epoch);
    let request = request.partition("orders").i64(offset).string("");
    let response = kafka.call(Api::TxnOffsetCommit, 0, &request).await;
    assert_eq!(kafka.call(Api::EndTxn, 0, &own().raw(&[1])).await.slice(4..).get_i16(), 0);
    after_partition(response.slice(4..)).get_i16()
}

#[tokio::test]
async fn a_reader_cannot_reset_or_delete_the_group_of_another_team() {
    let broker = start_with("orders", &["first"]).await;
    let billing = broker.with_token("billing", "--allow consume --topic orders").await;
    let reader =
        broker.with_token("reader", "--allow consume --allow produce --topic orders").await;
    assert_eq!(consume(&billing, "bills").await.len(), 1);
    broker.produce("orders", &["second"]).await;

    for line in ["group reset bills --topic orders --to latest --yes", "group delete bills --yes"] {
        reader.run(line).await.rejected(1, "the grant consume:group:bills");
    }
    let partition = TopicPartition { topic: "orders".parse().unwrap(), partition: 0 };
    let offsets = vec![(partition, Offset(2))];
    let skip = ops::GroupCommit { group: "bills".parse().unwrap(), member: None, offsets };
    let error = reader.admin().await.call(skip).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::Forbidden), "{error}");

    let mut kafka = Connection::authenticated(&reader, "reader").await;
    let delete_offsets = fields().string("bills").partition("orders");
    let deleted = kafka.call(Api::DeleteGroups, 0, &fields().i32(1).string("bills")).await;
    let errors = [
        deleted.slice(deleted.len() - 2..).get_i16(),
        kafka.call(Api::OffsetDelete, 0, &delete_offsets).await.get_i16(),
        commit(&mut kafka, "bills", 2).await,
        commit(&mut kafka, "bills", -1).await,
        commit_in_transaction(&mut kafka, "skip", "bills", 2).await,
    ];
    assert_eq!(errors, [GROUP_AUTHORIZATION_FAILED; 5]);

    let values = consume(&billing, "bills").await;
    assert!(values.len() == 1 && values[0].contains("second"), "{values:?}");
}

#[tokio::test]
async fn a_grant_for_the_group_or_deploy_on_all_its_topics_allows_a_reset() {
    let broker = start_with("orders", &["first"]).await;
    assert_eq!(consume(&broker, "bills").await.len(), 1);
    let reset = "group reset bills --topic orders --to earliest --yes";
    for (name, flags) in [
        ("granted", "--allow consume --topic orders --grant consume:group:bills"),
        ("deployer", "--allow deploy --topic orders"),
    ] {
        let client = broker.with_token(name, flags).await;
        for line in [reset, "group delete bills --yes"] {
            client.run(line).await.ok();
            assert_eq!(consume(&broker, "bills").await.len(), 1);
        }
    }

    broker.create_topic("own", 1).await;
    for (name, flags) in [
        ("other-group", "--allow consume --topic * --grant consume:group:own"),
        ("other-topic", "--allow deploy --topic own --grant consume:topic:orders"),
    ] {
        let client = broker.with_token(name, flags).await;
        for line in [reset, "group reset bills --topic own --to earliest --yes"] {
            client.run(line).await.rejected(1, "lacks the");
        }
    }
}

#[tokio::test]
async fn a_consumer_that_chooses_its_partitions_keeps_its_group_across_a_reset_and_a_restart() {
    let broker = start_with("orders", &["first", "second"]).await;
    let flags = "--allow consume --allow produce --topic orders";
    let mut kafka = Connection::authenticated(&broker.with_token("app", flags).await, "app").await;
    assert_eq!(commit(&mut kafka, "plain", 1).await, 0);
    assert_eq!(commit_in_transaction(&mut kafka, "app", "transactional", 1).await, 0);
    broker.run("group reset plain --topic orders --to earliest --yes").await.ok();

    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    for (name, expected) in [("reader", GROUP_AUTHORIZATION_FAILED), ("app", 0)] {
        let client = broker.with_token(name, &format!("{flags} --replace")).await;
        let mut kafka = Connection::authenticated(&client, name).await;
        for group in ["plain", "transactional"] {
            assert_eq!(commit(&mut kafka, group, 2).await, expected, "{name} in {group}");
        }
    }
}
