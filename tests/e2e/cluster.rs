//! Failover and handoff between brokers that share a log on object storage.

use std::time::{Duration, Instant};

use bytes::Buf as _;
use logmill_client::{Client, ConsumedRecord, World};
use logmill_tests::kafka::{Api, Connection, Fields, fields, string};
use logmill_tests::{
    Broker, Cluster, DataDir, HttpResponse, ObjectStore, Setup, guest, http, metric, read_all,
    record, text, until, within,
};
use serde_json::Value;

use crate::PROGRAM;

async fn produce(client: &Client, keys: impl Iterator<Item = String>) {
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    for key in keys {
        // The flush returns the outcome.
        let _ticket = producer.send(record(&key, "x")).await.unwrap();
    }
    within("all records are acked", producer.flush()).await.unwrap();
}

/// Sends `POST /queues/PATH`.
pub(crate) async fn post_to_queue(broker: &Broker, path: &str) -> HttpResponse {
    let bearer = format!("Bearer {}", broker.token());
    http(broker, &format!("POST /queues/{path}"), &[("authorization", &bearer)], b"").await
}

/// Leases the next record of a queue, and returns the path of its lease.
async fn lease(broker: &Broker, queue: &str, duration: &str) -> String {
    let path = format!("{queue}/receive?wait=20s&lease={duration}");
    let leased: Vec<Value> = post_to_queue(broker, &path).await.json(200);
    format!("{queue}/leases/{}", leased[0]["lease"]["id"].as_str().unwrap())
}

/// Creates two ordered queues and an unordered one, and leases a record of each for one second.
async fn lease_briefly(owner: &Broker) -> [String; 3] {
    owner.create_topic("jobs", 1).await;
    for queue in ["idle --order key", "ordered --order key", "unordered"] {
        owner.run(&format!("queue create {queue} --on jobs --backoff fixed:0s")).await.ok();
    }
    owner.produce("jobs", &["job"]).await;
    [
        lease(owner, "idle", "1s").await,
        lease(owner, "ordered", "1s").await,
        lease(owner, "unordered", "1s").await,
    ]
}

/// Settles the leases of [`lease_briefly`] after they have ended.
async fn check_late_acks(owner: &Broker, [idle, ordered, unordered]: [String; 3]) {
    // These wait for the earlier leases to end, of which that of `idle` is the first.
    let newer_ordered = lease(owner, "ordered", "1h").await;
    let newer_unordered = lease(owner, "unordered", "1h").await;
    for (lease, action, status) in [
        (&idle, "retry", 409),
        (&idle, "ack", 200),
        (&idle, "ack", 409),
        (&ordered, "ack", 409),
        (&newer_ordered, "ack", 200),
        (&unordered, "reject", 409),
        (&unordered, "ack", 200),
        (&newer_unordered, "ack", 409),
    ] {
        let response = post_to_queue(owner, &format!("{lease}/{action}")).await;
        assert_eq!(response.status, status, "{lease}/{action}: {response:?}");
    }
    for queue in ["idle", "ordered", "unordered"] {
        let described = owner.describe(queue).await;
        assert_eq!((described.counts.done, described.lag()), (1, 0), "{queue}");
    }
}

/// Forms a group of one Kafka member with a long session, and returns its heartbeat request.
async fn form_group(broker: &Broker) -> Fields {
    let mut kafka = Connection::authenticated(broker, "").await;
    let join = fields().string("g").i32(600_000).string("").string("consumer");
    let join = join.i32(1).string("range").bytes(b"");
    let mut joined = kafka.call(Api::JoinGroup, 0, &join).await.slice(6..);
    let [_protocol, leader] = std::array::from_fn(|_| string(&mut joined));
    let member = fields().string("g").i32(1).string(&leader);
    assert_eq!(kafka.call(Api::SyncGroup, 0, &member.clone().i32(0)).await.get_i16(), 0);
    member
}

/// Returns the error code.
async fn heartbeat(cluster: &Cluster, member: &Fields) -> i16 {
    let mut kafka = Connection::authenticated(&cluster.brokers[&cluster.owner().await], "").await;
    kafka.call(Api::Heartbeat, 0, member).await.get_i16()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn producers_modules_groups_and_leases_fail_over_when_the_owner_is_killed() {
    let component = guest("stateful").await;
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 3).await;
    let first = cluster.owner().await;
    let elsewhere = cluster.other(first);
    elsewhere.create_topic("t", 2).await;
    elsewhere.deploy("count", World::Consumer, &component, "--on t --out counts").await;
    let member = form_group(&cluster.brokers[&first]).await;
    let leases = lease_briefly(&cluster.brokers[&first]).await;
    let client = elsewhere.client().await;
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    let mut sent = 0;
    for round in 0..3 {
        for _ in 0..200 {
            sent += 1;
            // The flush returns the outcome.
            let _ticket = producer.send(record(&sent.to_string(), "x")).await.unwrap();
        }
        within("all records are acked", producer.flush()).await.unwrap();
        if round < 2 {
            let owner = cluster.owner().await;
            let data = cluster.brokers.remove(&owner).unwrap().kill().await;
            let begin = Instant::now();
            let after = producer.send(record(&format!("after {round}"), "x")).await.unwrap();
            within("the next owner acks", after.wait()).await.unwrap();
            eprintln!("the producer resumed after {:?}", begin.elapsed());
            cluster.add(owner, &data, &[]).await;
        }
    }
    for topic in ["t", "counts"] {
        let read = until("all records are stored", async || {
            let read = read_all(&client, topic).await;
            (read.len() >= 602).then_some(read)
        })
        .await;
        let mut keys: Vec<_> = read.iter().map(|stored| stored.record.key.clone()).collect();
        keys.sort();
        keys.dedup();
        assert_eq!((read.len(), keys.len()), (602, 602), "{topic}: lost or duplicated records");
    }
    check_late_acks(&cluster.brokers[&cluster.owner().await], leases).await;
    assert_eq!(heartbeat(&cluster, &member).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thawed_former_owner_serves_no_stale_reads() {
    let cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 2).await;
    let owner = cluster.owner().await;
    let old = &cluster.brokers[&owner];
    let new = cluster.other(owner);
    old.create_topic("t", 1).await;
    let before = old.client().await;
    let after = new.client().await;
    produce(&before, (0..10).map(|key| key.to_string())).await;
    for round in 0..3 {
        old.freeze();
        produce(&after, [format!("round {round}")].into_iter()).await;
        old.thaw();
        // The former owner either forwards to the new owner or does not respond.
        let read = within("the old client reads", read_all(&before, "t")).await;
        assert_eq!(read.len(), 11 + round, "the read includes the new owner's records");
    }
    // The thawed broker lists itself as the owner until its next heartbeat.
    until("the owner has changed", async || (cluster.owner().await != owner).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_owner_hands_off_within_a_second() {
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 2).await;
    let owner = cluster.owner().await;
    cluster.other(owner).create_topic("t", 1).await;
    let client = cluster.other(owner).client().await;
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    let stopping = tokio::spawn(cluster.brokers.remove(&owner).unwrap().terminate());
    let mut longest = Duration::ZERO;
    while !stopping.is_finished() {
        let begin = Instant::now();
        let sent = producer.send(record("k", "x")).await.unwrap();
        within("an ack", sent.wait()).await.unwrap();
        longest = longest.max(begin.elapsed());
    }
    assert!(stopping.await.unwrap().0.success());
    eprintln!("the longest ack took {longest:?}");
    assert_ne!(cluster.owner().await, owner);
    let status = cluster.brokers.values().next().unwrap().run("status").await.ok().stdout;
    assert!(status.contains("in the cluster's object store"), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_migrate_a_standalone_broker_to_a_cluster_and_back() {
    let component = guest("stateful").await;
    let standalone = Broker::start(PROGRAM).await;
    standalone.create_topic("t", 2).await;
    standalone.deploy("count", World::Consumer, &component, "--on t --out counts").await;
    produce(&standalone.client().await, (0..100).map(|key| key.to_string())).await;
    let client = standalone.client().await;
    until("all are counted", async || {
        (read_all(&client, "counts").await.len() == 100).then_some(())
    })
    .await;
    let backup = DataDir::new();
    let backup = backup.path().join("backup").display().to_string();
    let member = form_group(&standalone).await;
    standalone.logmill(&["backup", &backup]).await.ok();

    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    for start in 0..2 {
        cluster.add(start, &DataDir::new(), &["--restore-from", &backup]).await;
    }
    let client = cluster.brokers[&1].client().await;
    let keys = |read: Vec<ConsumedRecord>| -> Vec<_> {
        read.into_iter()
            .map(|stored| (stored.partition, stored.offset, text(&stored.record).to_owned()))
            .collect()
    };
    for topic in ["t", "counts"] {
        let before = keys(read_all(&standalone.client().await, topic).await);
        assert_eq!(keys(read_all(&client, topic).await), before, "{topic}");
    }
    cluster.brokers[&1].run("release").await.ok();
    produce(&client, (0..100).map(|key| key.to_string())).await;
    let counted = async |client: &Client| read_all(client, "counts").await.len();
    until("the module continues", async || (counted(&client).await == 200).then_some(())).await;

    assert_eq!(heartbeat(&cluster, &member).await, 25, "a restore makes members unknown");

    let back = cluster.brokers[&1].back_up().await;
    let restored = Broker::start_on(PROGRAM, &back).await;
    let standalone = restored.client().await;
    for topic in ["t", "counts"] {
        let before = read_all(&client, topic).await;
        let after = read_all(&standalone, topic).await;
        assert_eq!(keys(after), keys(before), "{topic}, standalone again");
    }
    produce(&standalone, (0..100).map(|key| key.to_string())).await;
    until("the module continues", async || (counted(&standalone).await == 300).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_broker_takes_a_shard_and_drained_and_dead_brokers_are_shown() {
    let mut cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 3).await;
    for shard in 0..3 {
        cluster.brokers[&0]
            .run(&format!("topic create t{shard} --shard-offset {shard}"))
            .await
            .ok();
    }
    cluster.add(2, &DataDir::new(), &[]).await;
    until("each broker owns a shard", async || {
        let client = cluster.brokers[&2].try_client().await.ok()?;
        let brokers = client.admin().cluster().await.ok()?.brokers;
        brokers.iter().map(|broker| broker.shards.len()).eq([1, 1, 1]).then_some(())
    })
    .await;

    // The owner of shard 0 also serves the command.
    let drained = cluster.owner().await;
    let [killed, last] = [(drained + 1) % 3, (drained + 2) % 3];
    let [address, killed_address, last_address] =
        [drained, killed, last].map(|number| cluster.brokers[&number].connection().address.clone());
    let report = cluster.brokers[&last].run(&format!("cluster drain {address}")).await.ok().stdout;
    assert!(report.contains("shard 0 moved to broker"), "{report}");
    cluster.brokers[&drained].produce("t0", &["through the drained broker"]).await;
    let audit = cluster.brokers[&last].run("audit").await.ok().stdout;
    assert!(audit.contains("cluster.drain"), "{audit}");

    cluster.brokers.remove(&killed).unwrap().kill().await;
    let broker = &cluster.brokers[&drained];
    until("the last eligible broker owns all shards", async || {
        let status = broker.try_client().await.ok()?.admin().cluster().await.ok()?;
        let is_dead = status.dead.iter().map(|dead| &dead.address).eq([&killed_address]);
        (is_dead && status.find(&last_address)?.shards.len() == 3).then_some(())
    })
    .await;
    let status = broker.run("cluster status").await.ok().stdout;
    assert!(status.contains("drained") && status.contains("dead, no heartbeat for"), "{status}");
    assert_eq!(metric(&cluster.brokers[&last], "logmill_cluster_dead_brokers").await, 1);
    let rejected = broker.run(&format!("cluster drain {last_address}")).await;
    assert!(rejected.stderr.contains("no other broker can take its shards"), "{rejected}");
    broker.run(&format!("cluster drain {address} --undo")).await.ok();
    assert!(!broker.run("cluster status").await.ok().stdout.contains("drained"));
}

#[tokio::test]
async fn a_broker_starts_after_it_crashed_while_writing_its_identity() {
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 1).await;
    let data = DataDir::new();
    // The first write to a file kills it, after the file was created.
    let wrapper = ["sh", "-c", r#"ulimit -c 0 && ulimit -f 0 && exec "$0" "$@""#];
    let mut command = PROGRAM.wrapped(&wrapper.map(str::to_owned));
    command.args(["serve", "--store", &cluster.store.url(), "--data"]).arg(data.path());
    assert!(!within("the broker crashes", command.output()).await.unwrap().status.success());

    cluster.add(1, &data, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_fails_if_the_store_has_any_other_log() {
    let standalone = Broker::start(PROGRAM).await;
    let backups = [DataDir::new(), DataDir::new()];
    let [older, newer] = backups.each_ref().map(|backup| backup.path().to_str().unwrap());
    standalone.logmill(&["backup", older]).await.ok();
    standalone.create_topic("t", 1).await;
    standalone.logmill(&["backup", newer]).await.ok();

    for flags_of_peer in [&[][..], &["--restore-from", older]] {
        let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
        cluster.add(0, &DataDir::new(), flags_of_peer).await;
        cluster.owner().await;
        let flags =
            ["--store", &cluster.store.url(), "--restore-from", newer].map(str::to_owned).to_vec();
        let exit =
            Broker::try_start(PROGRAM, Setup { flags, ..Setup::default() }).await.unwrap_err();
        assert!(exit.stderr.contains("was not restored from it"), "{}", exit.stderr);
    }
}
