//! Redis Streams. The replies that these tests expect are those of Redis 7.2.

use futures_util::future::join_all;
use logmill_client::World;
use logmill_tests::redis::{Connection, encode};
use logmill_tests::{Broker, Cluster, Connector, ObjectStore, Rng, Setup, guest, until};
use serde_json::{Value, json};

use crate::PROGRAM;

async fn start() -> (Broker, Connection) {
    let broker = Broker::start_with(PROGRAM, Setup::default().with_pubsub_and_redis()).await;
    let connection = Connection::open(&broker).await;
    (broker, connection)
}

fn text(reply: &Value) -> &str {
    reply.as_str().unwrap_or_else(|| panic!("expected a string, got {reply}"))
}

fn ids(entries: &Value) -> Vec<&str> {
    entries.as_array().unwrap().iter().map(|entry| text(&entry[0])).collect()
}

#[track_caller]
fn assert_error(reply: &Value, start: &str) {
    assert!(reply.as_str().is_some_and(|error| error.starts_with(start)), "{reply}");
}

async fn wait_until_blocked(connection: &mut Connection) {
    let is_blocked =
        async || text(&connection.call("INFO").await).contains("blocked_clients:1").then_some(());
    until("a client is blocked", is_blocked).await;
}

#[tokio::test]
async fn ranges_equal_those_of_a_list_through_deletions_and_trims() {
    let (_broker, mut redis) = start().await;
    let mut rng = Rng::new();
    let parse = |id: &str| {
        id.split_once('-').map(|(ms, n)| (ms.parse().unwrap(), n.parse().unwrap())).unwrap()
    };
    let (mut all, mut model) = (Vec::<(u64, u64)>::new(), Vec::new());
    for round in 1..=40 {
        let add = |n| {
            if round <= 20 {
                format!("XADD s {round}-{} f v", 2 * n)
            } else {
                "XADD s * f v".to_owned()
            }
        };
        let added = redis.pipeline(&Vec::from_iter((0..rng.between(1, 12)).map(add))).await;
        model.extend(added.iter().map(|id| parse(text(id))));
        all.extend(added.iter().map(|id| parse(text(id))));
        let mut pick = || {
            let (ms, n) = all[rng.number() as usize % all.len()];
            (ms, n + rng.number() % 2)
        };
        let (deleted, low, high) = (pick(), pick(), pick());
        let existed = model.contains(&deleted);
        assert_eq!(
            redis.call(&format!("XDEL s {}-{}", deleted.0, deleted.1)).await,
            u8::from(existed)
        );
        model.retain(|id| *id != deleted);
        if round % 16 == 0 {
            let removed = model.drain(..model.len() / 4).count();
            assert_eq!(redis.call(&format!("XTRIM s MAXLEN {}", model.len())).await, removed);
        }
        let within = model.iter().filter(|id| low < **id && **id <= high);
        let mut expected = Vec::from_iter(within.map(|(ms, n)| format!("{ms}-{n}")));
        let (low, high) = (format!("({}-{}", low.0, low.1), format!("{}-{}", high.0, high.1));
        assert_eq!(ids(&redis.call(&format!("XRANGE s {low} {high}")).await), expected);
        expected.reverse();
        assert_eq!(ids(&redis.call(&format!("XREVRANGE s {high} {low}")).await), expected);
        assert_eq!(redis.call("XLEN s").await, model.len());
    }
}

/// Leaves entry 1 acknowledged, 2 with `a`, 3 claimed by `b`, 4 deleted and 5 undelivered.
async fn fill(broker: &Connector) {
    let mut redis = Connection::open(broker).await;
    assert_eq!(redis.call("XGROUP CREATE app:jobs g $ MKSTREAM").await, "OK");
    redis
        .pipeline(&[0, 1, 2, 3, 4, 5].map(|n| format!("XADD app:jobs MAXLEN 5 {n}-1 n {n}")))
        .await;
    let read = redis.call("XREADGROUP GROUP g a COUNT 3 STREAMS app:jobs >").await;
    assert_eq!(ids(&read[0][1]), ["1-1", "2-1", "3-1"]);
    let replies = redis
        .pipeline(&["XACK app:jobs g 1-1", "XCLAIM app:jobs g b 0 3-1", "XDEL app:jobs 4-1"])
        .await;
    assert_eq!(replies, [json!(1), json!([["3-1", ["n", "3"]]]), json!(1)]);
}

async fn assert_filled(broker: &Connector) {
    let mut redis = Connection::open(broker).await;
    assert_eq!(ids(&redis.call("XRANGE app:jobs - +").await), ["1-1", "2-1", "3-1", "5-1"]);
    let pending = redis.call("XPENDING app:jobs g - + 10").await;
    let pending =
        pending.as_array().unwrap().iter().map(|entry| json!([entry[0], entry[1], entry[3]]));
    assert_eq!(Value::from_iter(pending), json!([["2-1", "a", 1], ["3-1", "b", 2]]));
    assert_eq!(ids(&redis.call("XREADGROUP GROUP g c STREAMS app:jobs >").await[0][1]), ["5-1"]);
    assert_eq!(ids(&redis.call("XREADGROUP GROUP g a STREAMS app:jobs 0").await[0][1]), ["2-1"]);
    assert_error(&redis.call("XADD app:jobs 5-1 n 5").await, "-ERR The ID specified");
}

#[tokio::test]
async fn entries_pending_owners_and_deletions_survive_a_kill() {
    let (broker, _) = start().await;
    fill(&broker).await;
    let setup = Setup::on(&broker.kill().await).with_pubsub_and_redis();
    assert_filled(&*Broker::start_with(PROGRAM, setup).await).await;
}

#[tokio::test]
async fn any_broker_serves_both_protocols_and_a_failover_loses_nothing() {
    let mut cluster = Cluster::with_pubsub_and_redis(PROGRAM, ObjectStore::directory(), 2).await;
    let owner = cluster.owner().await;
    fill(cluster.other(owner)).await;
    let leased = super::pubsub::fill(cluster.other(owner)).await;
    cluster.brokers.remove(&owner).unwrap().kill().await;
    cluster.owner().await;
    assert_filled(cluster.other(owner)).await;
    super::pubsub::assert_filled(cluster.other(owner), leased).await;
}

#[tokio::test]
async fn a_paused_module_misses_nothing_under_maxlen_and_its_outputs_are_a_stream() {
    let (broker, mut redis) = start().await;
    assert_eq!(redis.call("XGROUP CREATE in unused $ MKSTREAM").await, "OK");
    assert_eq!(redis.call("XGROUP DESTROY in unused").await, 1);
    let flags = "--on in --out out --paused";
    broker.deploy("copy", World::Consumer, &guest("scripted").await, flags).await;
    // The module reads the second word of the JSON as its command.
    let add = |n| {
        format!(
            "*7\r\n$4\r\nXADD\r\n$2\r\nin\r\n$6\r\nMAXLEN\r\n$2\r\n10\r\n$1\r\n*\r\n$1\r\nf\r\n$12\r\n{n:03} done 1 x\r\n"
        )
    };
    redis.send((0..100).map(add).collect::<String>().as_bytes()).await;
    for _ in 0..100 {
        redis.reply().await.unwrap();
    }
    assert_eq!(redis.call("XLEN in").await, 10);
    // Retention has run once it has trimmed a stream without readers.
    redis.pipeline(&["XADD witness MAXLEN 1 * f v"; 3]).await;
    broker.starts_at("witness", 2).await;

    broker.run("module resume copy").await.ok();
    assert_eq!(broker.settled("copy").await.counts.done, 100);
    assert_eq!(redis.call("XLEN out").await, 100);
    assert_eq!(
        redis.call("XRANGE out - + COUNT 1").await[0][1],
        json!(["value", r#"{"f":"000 done 1 x"}"#])
    );
    broker.starts_at("in", 90).await;
    assert_error(&redis.call("DEL in").await, "-ERR");
    assert_error(&redis.call("DEL out").await, "-ERR no Redis client has created");
    assert_error(&redis.call("XTRIM out MAXLEN 0").await, "-ERR topic out does not allow discards");
}

#[tokio::test]
async fn a_blocked_read_ends_with_an_entry_a_deletion_a_disconnect_or_a_revocation() {
    let (broker, mut redis) = start().await;
    let mut reader = Connection::open(&broker.with_token("reader", "--allow consume").await).await;
    reader.send(encode("XREAD BLOCK 0 STREAMS s $").as_bytes()).await;
    wait_until_blocked(&mut redis).await;
    redis.call("XADD s 1-1 f v").await;
    assert_eq!(reader.reply().await.unwrap(), json!([["s", [["1-1", ["f", "v"]]]]]));

    redis.call("XGROUP CREATE s g $").await;
    let read = encode("XREADGROUP GROUP g c BLOCK 0 STREAMS s >");
    let mut leaving = Connection::open(&broker).await;
    leaving.send(read.as_bytes()).await;
    wait_until_blocked(&mut redis).await;
    drop(leaving);
    until("it has left", async || {
        text(&redis.call("INFO").await).contains("clients:0").then_some(())
    })
    .await;
    reader.send(read.repeat(2).as_bytes()).await;
    redis.call("XADD s 2-1 f v").await;
    assert_eq!(ids(&reader.reply().await.unwrap()[0][1]), ["2-1"]);
    wait_until_blocked(&mut redis).await;
    assert_eq!(redis.call("DEL s").await, 1);
    assert_error(&reader.reply().await.unwrap(), "-NOGROUP");

    reader.send(encode("XREAD BLOCK 0 STREAMS s $").as_bytes()).await;
    wait_until_blocked(&mut redis).await;
    broker.run("token revoke reader --yes").await.ok();
    assert_eq!(reader.reply().await, None);
}

#[tokio::test]
async fn one_of_several_consumers_claims_an_idle_entry() {
    let (broker, mut redis) = start().await;
    redis
        .pipeline(&["XADD s 1-1 f v", "XGROUP CREATE s g 0", "XREADGROUP GROUP g a STREAMS s >"])
        .await;
    redis.call("XCLAIM s g a 0 1-1 IDLE 3600000").await;
    let claims = (0..8).map(async |n| {
        Connection::open(&broker).await.call(&format!("XAUTOCLAIM s g c{n} 3600000 0")).await
    });
    let replies = join_all(claims).await;
    assert_eq!(replies.iter().map(|reply| ids(&reply[1]).len()).sum::<usize>(), 1);
}

#[tokio::test]
async fn a_pending_entry_that_retention_removes_counts_as_lost() {
    let (broker, mut redis) = start().await;
    redis
        .pipeline(&["XADD s 1-1 f v", "XGROUP CREATE s g 0", "XREADGROUP GROUP g a STREAMS s >"])
        .await;
    broker.run("topic alter s --retention-time 1s --on-unprocessed drop --yes").await.ok();
    let group = broker.described("group..s..g", |group| group.counts.lost == 1).await;
    assert_eq!(group.counts.done, 0);
    assert_eq!(redis.call("XPENDING s g").await[0], 0);
}

#[tokio::test]
async fn a_group_that_skips_ahead_keeps_its_pending_entries() {
    let (_broker, mut redis) = start().await;
    redis.pipeline(&[1, 2, 3, 4].map(|ms| format!("XADD s {ms}-1 f v"))).await;
    let read = "XREADGROUP GROUP g c COUNT 1 STREAMS s >";
    redis.pipeline(&["XGROUP CREATE s g 0", read]).await;
    assert_eq!(redis.call("XGROUP SETID s g 2-1").await, "OK");
    assert_eq!(ids(&redis.call(read).await[0][1]), ["3-1"]);
    assert_eq!(redis.call("XGROUP SETID s g $").await, "OK");
    assert_eq!(redis.call(read).await, Value::Null);
    assert_eq!(ids(&redis.call("XPENDING s g - + 9").await), ["1-1", "3-1"]);
}

#[tokio::test]
async fn a_stream_expires_with_its_groups() {
    let (broker, mut redis) = start().await;
    redis.pipeline(&["XADD s * f v", "XGROUP CREATE s g 0", "XADD idle * f v"]).await;
    for (command, expected) in [
        ("TTL s", -1_i64),
        ("EXPIRE missing 100", 0),
        ("EXPIRE s 100 XX", 0),
        ("EXPIRE s 100 GT", 0),
        ("EXPIREAT s 9000000000 NX", 1),
        ("EXPIRE s 100 NX", 0),
        ("PEXPIRETIME s", 9_000_000_000_000),
        ("EXPIRE s 100 LT", 1),
        ("PERSIST s", 1),
        ("PERSIST s", 0),
        ("EXPIRE s -1", 1),
        ("TTL s", -2),
        ("PEXPIRE idle 50", 1),
    ] {
        assert_eq!(redis.call(command).await, expected, "{command}");
    }
    let replies = redis.pipeline(&["XADD s 1-1 f v", "TTL s", "XINFO GROUPS s"]).await;
    assert_eq!(json!(replies), json!(["1-1", -1, []]));
    let admin = broker.admin().await;
    until("an unused stream expires", async || admin.topic("idle".parse().unwrap()).await.err())
        .await;
}

#[tokio::test]
async fn renewing_an_expiry_does_not_fill_the_audit_log() {
    let (broker, mut redis) = start().await;
    let audited =
        async || broker.run("audit -o json").await.ok().stdout.matches("expires=").count();
    redis.pipeline(&["XADD s * f v", "EXPIREAT s 9000000000"]).await;
    let after_first = audited().await;
    assert!(after_first > 0);

    let renewals = ["EXPIREAT s 9000000000", "EXPIREAT s 9000000001", "EXPIREAT s 9000000002 XX"];
    assert_eq!(json!(redis.pipeline(&renewals).await), json!([1, 1, 1]));
    assert_eq!(redis.call("EXPIRETIME s").await, 9_000_000_002_u64);
    assert_eq!(audited().await, after_first);

    assert_eq!(redis.call("EXPIRE s 100").await, 1);
    assert!(audited().await > after_first);
}

#[tokio::test]
async fn only_a_stream_that_could_be_deleted_expires() {
    let (broker, mut redis) = start().await;
    broker.create_topic("native", 1).await;
    assert_error(&redis.call("EXPIRE native 1").await, "-ERR no Redis client has created");

    redis.pipeline(&["XADD s * f v", "EXPIRE s 5"]).await;
    broker.run("queue create reader --on s").await.ok();
    assert_error(&redis.call("EXPIRE s 100").await, "-ERR");
    until("the expiry is canceled", async || (redis.call("TTL s").await == -1).then_some(())).await;
    assert_eq!(redis.call("XLEN s").await, 1);
}

/// Runs commands in a transaction, and returns the reply of `EXEC`.
async fn transact(redis: &mut Connection, commands: &[&str]) -> Value {
    redis.pipeline(&[&["MULTI"], commands, &["EXEC"]].concat()).await.pop().unwrap()
}

#[tokio::test]
async fn a_transaction_adds_acknowledges_deletes_trims_and_reads() {
    let (_broker, mut redis) = start().await;
    redis.pipeline(&["XADD s 1-1 f v", "XADD s 2-1 f v"]).await;
    for group in ["g", "h"] {
        redis.call(&format!("XGROUP CREATE s {group} 0")).await;
        redis.call(&format!("XREADGROUP GROUP {group} c STREAMS s >")).await;
    }
    for (commands, expected) in [
        ("XACK s g 1-1, XDEL s 1-1, XDEL s 1-1, XLEN s", json!([1, 1, 0, 1])),
        ("XADD t 1-1 f v, XACK s h 1-1 2-1, XACK s g 1-1, XACK s g 2-1", json!(["1-1", 2, 0, 1])),
        (
            "XADD t 2-1 f v, XADD u 3-1 f v, XTRIM t MAXLEN 1, EXPIRE u 99",
            json!(["2-1", "3-1", 1, 1]),
        ),
        ("EXPIRE u 500 NX, PERSIST u, TTL u", json!([0, 1, -1])),
        ("XTRIM t MAXLEN 0, XADD t 4-1 f v, XLEN t", json!([1, "4-1", 1])),
        ("XACK s none 1-1, XDEL none 1-1, XREAD BLOCK 0 STREAMS t $", json!([0, 0, null])),
    ] {
        let reply = transact(&mut redis, &Vec::from_iter(commands.split(", "))).await;
        assert_eq!(reply, expected, "{commands}");
    }
}

#[tokio::test]
async fn a_transaction_whose_commit_is_rejected_acknowledges_and_deletes_nothing() {
    let (broker, mut redis) = start().await;
    broker.run("topic create full --retention-bytes 1 --on-full reject").await.ok();
    redis.pipeline(&["XADD full * f v", "XADD s 1-1 f v", "XGROUP CREATE s g 0"]).await;
    redis.call("XREADGROUP GROUP g c STREAMS s >").await;
    let commands = ["XACK s g 1-1", "XDEL s 1-1", "XADD s * f v", "XADD full * f v"];
    assert_error(&transact(&mut redis, &commands).await[0], "-");
    assert_eq!(ids(&redis.call("XRANGE s - +").await), ["1-1"]);
    assert_eq!(transact(&mut redis, &commands[..2]).await, json!([1, 1]));
}

#[tokio::test]
async fn workers_that_move_entries_in_transactions_move_each_once_through_kills() {
    const ENTRIES: usize = 240;
    const WORKERS: usize = 6;
    let (mut broker, mut redis) = start().await;
    redis.pipeline(&["XADD s * f v"; ENTRIES]).await;
    redis.pipeline(&["XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >"]).await;
    for moved_min in [20, 60, 100, ENTRIES] {
        let pending = redis.call(&format!("XPENDING s g - + {ENTRIES}")).await;
        assert_eq!(ids(&redis.call("XRANGE s - +").await), ids(&pending));
        assert_eq!(redis.call("XLEN t").await, ENTRIES - ids(&pending).len());
        let mut workers = Vec::new();
        for own in ids(&pending).chunks(ENTRIES / WORKERS) {
            let mut worker = Connection::open(&broker).await;
            for id in own {
                let lines = format!("MULTI, XADD t * from {id}, XACK s g {id}, XDEL s {id}, EXEC");
                worker.send(lines.split(", ").map(encode).collect::<String>().as_bytes()).await;
            }
            workers.push(worker);
        }
        until("entries are moved", async || {
            (redis.call("XLEN t").await.as_u64()? >= moved_min as u64).then_some(())
        })
        .await;
        broker =
            Broker::start_with(PROGRAM, Setup::on(&broker.kill().await).with_pubsub_and_redis())
                .await;
        redis = Connection::open(&broker).await;
    }
    assert_eq!(redis.pipeline(&["XLEN s", "XLEN t"]).await, [0, ENTRIES]);
}

#[tokio::test]
async fn a_rejected_entry_fails_its_transaction_but_not_its_pipeline() {
    let (broker, mut redis) = start().await;
    broker.run("topic create s --max-record-size 100").await.ok();
    let large = format!("XADD s * f {}", "x".repeat(100));
    let replies = redis.pipeline(&["XADD s * f v", &large, "XADD s * f v", "XLEN s"]).await;
    assert_error(&replies[1], "-ERR");
    assert_eq!(replies[3], 2);
    let replies = redis.pipeline(&["MULTI", "XADD s * f v", &large, "EXEC", "XLEN s"]).await;
    assert_error(&replies[3][0], "-ERR");
    assert_eq!(replies[4], 2);
    let replies = redis.pipeline(&["MULTI", "XADD s * f v", "DEL t", "EXEC", "XLEN s"]).await;
    assert_error(&replies[3], "-EXECABORT");
    assert_eq!(replies[4], 2);
    broker.create_topic("wide", 2).await;
    assert_error(&redis.call("XADD wide * f v").await, "-WRONGTYPE");
}

#[tokio::test]
async fn a_pipeline_that_is_sent_before_any_reply_is_read_completes() {
    let (_broker, mut redis) = start().await;
    // In each direction, more than the buffers of the sockets hold.
    let echo = format!("ECHO {}", "x".repeat(64 << 10));
    assert_eq!(redis.pipeline(&vec![echo; 250]).await.len(), 250);
}

#[tokio::test]
async fn a_reply_is_bounded_however_often_a_read_names_its_stream() {
    let (_broker, mut redis) = start().await;
    redis.call(&format!("XADD s * f {}", "x".repeat(1 << 20))).await;
    let read = redis.call(&format!("XREAD STREAMS{}{}", " s".repeat(40), " +".repeat(40))).await;
    assert!(read.as_array().unwrap().len() <= 32);
}

#[tokio::test]
async fn readers_that_need_more_than_the_memory_for_responses_take_turns() {
    let (broker, mut redis) = start().await;
    redis.call("XGROUP CREATE s g 0 MKSTREAM").await;
    redis.pipeline(&vec![format!("XADD s * f {}", "x".repeat(10_000)); 300]).await;
    let mut readers = Vec::new();
    for _ in 0..300 {
        readers.push(Connection::open(&broker).await);
    }
    let reads =
        readers.iter_mut().map(|reader| reader.call("XREADGROUP GROUP g c COUNT 1 STREAMS s >"));
    for reply in join_all(reads).await {
        assert_eq!(ids(&reply[0][1]).len(), 1);
    }
    for reply in join_all(readers[..40].iter_mut().map(|reader| reader.call("XRANGE s - +"))).await
    {
        assert_eq!(ids(&reply).len(), 300);
    }
}

#[tokio::test]
async fn clients_that_never_read_do_not_delay_another_token_at_their_address() {
    const STALLED_CLIENTS: usize = 300;
    let (broker, mut redis) = start().await;
    redis.pipeline(&vec![format!("XADD large * f {}", "v".repeat(100_000)); 9]).await;
    redis.call("XADD small * f v").await;
    let hog = broker.with_token("hog", "--allow consume").await;
    let mut stalled = Vec::new();
    for _ in 0..STALLED_CLIENTS {
        stalled.push(Connection::open(&hog).await);
    }
    for connection in &mut stalled {
        connection.send(encode("XRANGE large - +").repeat(30).as_bytes()).await;
    }
    let evictions = || broker.stderr().matches("timed out").count();
    until("their memory is used up", async || (evictions() > 0).then_some(())).await;

    for _ in 0..20 {
        assert_eq!(ids(&redis.call("XRANGE small - +").await).len(), 1);
    }

    // Had the reads queued with those of the stalled clients, most of these would be evicted by now. They also
    // evict each other, but only as many at a time as the memory has room for.
    assert!(evictions() < STALLED_CLIENTS / 2, "{}", evictions());
}

#[tokio::test]
async fn a_connection_can_be_reset_any_number_of_times() {
    let (broker, mut redis) = start().await;
    let login = format!("AUTH {}", broker.token());
    assert_eq!(redis.pipeline(&["RESET", &login].repeat(100)).await[199], "OK");
}

#[tokio::test]
async fn a_flush_deletes_exactly_the_streams_that_its_token_administers() {
    let (broker, mut redis) = start().await;
    redis.pipeline(&["XADD a * f v", "XADD b * f v", "XADD c * f v"]).await;
    let token = broker
        .with_token("t", "--grant admin:topic:a --grant consume:topic:b --grant admin:topic:c")
        .await;
    assert_eq!(Connection::open(&token).await.call("FLUSHDB").await, "OK");
    assert_eq!(redis.call("KEYS *").await, json!(["b"]));
}

#[tokio::test]
async fn a_producer_removes_no_entry_that_a_group_has_not_acknowledged() {
    let (broker, mut redis) = start().await;
    redis
        .pipeline(&["XADD s 1-1 f v", "XADD s 2-1 f v", "XADD s 3-1 f v", "XGROUP CREATE s g 0"])
        .await;
    redis.pipeline(&["XREADGROUP GROUP g c COUNT 2 STREAMS s >", "XACK s g 1-1"]).await;
    let mut producer = Connection::open(&broker.with_token("p", "--allow produce").await).await;
    let mut consumer = Connection::open(&broker.with_token("c", "--allow consume").await).await;
    for command in ["XTRIM s MAXLEN 0", "XDEL s 3-1"] {
        assert_error(&producer.call(command).await, "-NOPERM");
        assert_error(&consumer.call(command).await, "-NOPERM");
    }
    producer.pipeline(&["XADD s MAXLEN 0 4-1 f v", "XADD s MINID 9 5-1 f v"]).await;
    assert_eq!(ids(&redis.call("XRANGE s - +").await), ["2-1", "3-1", "4-1", "5-1"]);

    let both = broker.with_token("both", "--allow produce --allow consume").await;
    let commands = ["XDEL s 3-1", "XTRIM s MAXLEN 2", "XADD s MAXLEN 1 6-1 f v", "XLEN s"];
    let replies = Connection::open(&both).await.pipeline(&commands).await;
    assert_eq!(json!(replies), json!([1, 1, "6-1", 1]));
}

#[tokio::test]
async fn a_transaction_with_one_denied_write_changes_nothing() {
    let (broker, mut redis) = start().await;
    redis.pipeline(&["XADD s 1-1 f v", "XADD foreign 1-1 f v", "XGROUP CREATE s g 0"]).await;
    redis.call("XREADGROUP GROUP g c STREAMS s >").await;
    let token = broker.with_token("p", "--allow produce --topic s").await;
    let mut producer = Connection::open(&token).await;
    for denied in
        ["XADD foreign * f v", "XACK s g 1-1", "XDEL s 1-1", "XTRIM s MAXLEN 0", "EXPIRE s 100"]
    {
        let reply = transact(&mut producer, &["XADD s * f v", denied]).await;
        assert!(reply.to_string().contains("-NOPERM"), "{denied}: {reply}");
        let state = redis.pipeline(&["XLEN s", "XLEN foreign", "TTL s"]).await;
        assert_eq!(state, [1, 1, -1], "{denied}");
        assert_eq!(ids(&redis.call("XPENDING s g - + 9").await), ["1-1"], "{denied}");
    }
    assert_eq!(transact(&mut producer, &["XADD s 2-1 f v"]).await, json!(["2-1"]));
}

#[tokio::test]
async fn each_command_needs_its_right_on_its_stream() {
    let (broker, mut redis) = start().await;
    redis.pipeline(&["XADD s 1-1 f secret", "XGROUP CREATE s g 0", "XADD own * f v"]).await;
    let rows = [
        ("produce", "XADD s * f v"),
        ("consume", "XLEN s"),
        ("consume", "XRANGE s - +"),
        ("consume", "XREVRANGE s + -"),
        ("consume", "XREAD STREAMS s 0"),
        ("consume", "XREADGROUP GROUP g c STREAMS s >"),
        ("consume", "XPENDING s g"),
        ("consume", "XCLAIM s g d 0 1-1"),
        ("consume", "XAUTOCLAIM s g d 0 0"),
        ("consume", "XACK s g 1-1"),
        ("consume", "XINFO STREAM s"),
        ("consume", "XINFO CONSUMERS s g"),
        ("consume", "XGROUP CREATECONSUMER s g e"),
        ("consume", "XGROUP DELCONSUMER s g e"),
        ("deploy", "XGROUP CREATE s h $"),
        ("deploy", "XGROUP DESTROY s h"),
        ("admin", "XGROUP SETID s g 0"),
        ("admin", "EXPIRE s 1000"),
        ("admin", "PERSIST s"),
        ("admin", "DEL s"),
    ];
    let mut clients = vec![("", Connection::anonymous(&broker).await)];
    for right in ["produce", "consume", "deploy", "admin"] {
        let token = broker.with_token(right, &format!("--allow {right} --topic s")).await;
        clients.push((right, Connection::open(&token).await));
    }
    let mut foreign =
        Connection::open(&broker.with_token("foreign", "--allow admin --topic own").await).await;
    assert_eq!(foreign.call("KEYS *").await, json!(["own"]));
    assert_eq!(foreign.call("FLUSHALL").await, "OK");
    for (needed, command) in rows {
        assert_error(&foreign.call(command).await, "-NOPERM");
        for (right, client) in &mut clients {
            let is_lower = matches!(*right, "" | "produce" | "consume") && *right != needed;
            if is_lower || *right == needed {
                let reply = client.call(command).await;
                let is_denied = reply.as_str().is_some_and(|reply| reply.starts_with("-NO"));
                assert_eq!(is_denied, is_lower, "{right}: {command}: {reply}");
                assert!(is_lower || !reply.to_string().starts_with("\"-"), "{command}: {reply}");
            }
        }
    }
}

#[tokio::test]
async fn malformed_and_unauthenticated_input_gets_an_error_and_a_disconnect() {
    let (broker, mut redis) = start().await;
    for bytes in ["*1\r\n$9000\r\n", "*1\r\n*1\r\n", "POST / HTTP/1.1\r\n"] {
        let mut stranger = Connection::anonymous(&broker).await;
        assert_error(&stranger.call("AUTH wrong").await, "-WRONGPASS");
        stranger.send(bytes.as_bytes()).await;
        assert_error(&stranger.reply().await.unwrap(), "-ERR Protocol error");
        assert_eq!(stranger.reply().await, None);
    }
    redis.send(b"XADD s * f v\r\n*1\r\n$99999999\r\n").await;
    assert!(!text(&redis.reply().await.unwrap()).starts_with('-'));
    assert_error(&redis.reply().await.unwrap(), "-ERR Protocol error");
}
