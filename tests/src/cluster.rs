//! Brokers that share a log, as on several machines.

use std::collections::BTreeMap;

use logmill_model::ShardId;
use logmill_wire::ClusterDescription;

use crate::broker::{AMQP_FLAGS, PUBSUB_AND_REDIS_FLAGS};
use crate::{Broker, DataDir, ObjectStore, Program, Setup, until};

/// Brokers with one store, by number.
#[derive(Debug)]
pub struct Cluster {
    program: Program,
    /// The flags of every broker, also after a restart.
    flags: &'static [&'static str],
    /// The store that holds the log.
    pub store: ObjectStore,
    /// See [`Setup::has_own_code_cache`]. Applies to the brokers that are added from now on.
    pub has_own_code_caches: bool,
    /// The running brokers.
    pub brokers: BTreeMap<usize, Broker>,
}

impl Cluster {
    /// Starts `count` brokers.
    pub async fn start(program: Program, store: ObjectStore, count: usize) -> Self {
        Self::start_with(program, store, count, &[]).await
    }

    /// Starts `count` brokers with AMQP listeners.
    pub async fn with_amqp(program: Program, store: ObjectStore, count: usize) -> Self {
        Self::start_with(program, store, count, &AMQP_FLAGS).await
    }

    /// Starts `count` brokers with listeners for Pub/Sub and Redis.
    pub async fn with_pubsub_and_redis(program: Program, store: ObjectStore, count: usize) -> Self {
        Self::start_with(program, store, count, &PUBSUB_AND_REDIS_FLAGS).await
    }

    async fn start_with(
        program: Program,
        store: ObjectStore,
        count: usize,
        flags: &'static [&'static str],
    ) -> Self {
        let mut cluster =
            Self { program, flags, store, has_own_code_caches: false, brokers: BTreeMap::new() };
        for number in 0..count {
            cluster.add(number, &DataDir::new(), &[]).await;
        }
        cluster
    }

    /// Starts `count` brokers that spread topics over `shards` shards, and waits until these are balanced.
    /// Otherwise a handoff would interrupt a request of the test.
    pub async fn spread(program: Program, store: ObjectStore, count: usize, shards: u16) -> Self {
        Self::start(program, store, 0).await.add_spreading(count, shards).await
    }

    /// Adds the brokers of [`spread`](Self::spread) to a cluster that has none.
    pub async fn add_spreading(self, count: usize, shards: u16) -> Self {
        self.add_balanced(&vec![&[][..]; count], shards).await
    }

    /// Like [`add_spreading`](Self::add_spreading), with the flags of each broker.
    pub async fn add_balanced(mut self, flags: &[&[&str]], shards: u16) -> Self {
        let count = flags.len();
        // The first broker takes all shards. A temporary one hands them off at once, whereas balancing is slow.
        let temporary = (count > 1).then_some(count);
        for number in temporary.into_iter().chain(0..count) {
            let shards = shards.to_string();
            self.add(
                number,
                &DataDir::new(),
                &[flags[number % count], &["--shards", &shards]].concat(),
            )
            .await;
        }
        if let Some(temporary) = self.brokers.remove(&count) {
            assert!(temporary.terminate().await.0.success());
        }
        let share = usize::from(shards) / count;
        until("the shards are balanced", async || {
            let mut members = describe_cluster(&self.brokers[&0]).await?.brokers;
            members.retain(|member| !member.is_leaving);
            let owned: Vec<_> = members.iter().map(|member| member.shards.len()).collect();
            let is_even = owned.iter().all(|owned| (share..=share + 1).contains(owned));
            let is_complete =
                owned.len() == count && owned.iter().sum::<usize>() == usize::from(shards);
            // A broker closes the connections that it has relayed once it serves a shard itself.
            let opened =
                self.brokers.values().map(|broker| broker.stderr().matches("shard opened").count());
            (is_even && is_complete && opened.sum::<usize>() >= usize::from(shards)).then_some(())
        })
        .await;
        self
    }

    /// Starts a broker with this data directory and these flags.
    pub async fn add(&mut self, number: usize, data: &DataDir, flags: &[&str]) {
        let url = self.store.url();
        let flags = ["--store", &url].into_iter().chain(self.flags.iter().chain(flags).copied());
        let flags = flags.map(str::to_owned).collect();
        let setup = Setup {
            flags,
            variables: self.store.variables(),
            has_own_code_cache: self.has_own_code_caches,
            ..Setup::on(data)
        };
        self.brokers.insert(number, Broker::start_with(self.program, setup).await);
    }

    /// The number of the broker that owns the controller shard.
    pub async fn owner(&self) -> usize {
        self.owner_of(0).await
    }

    /// The number of the broker that owns a shard.
    pub async fn owner_of(&self, shard: u16) -> usize {
        until("a broker owns the shard", async || {
            for broker in self.brokers.values() {
                let Some(cluster) = describe_cluster(broker).await else { continue };
                let owner = cluster
                    .brokers
                    .into_iter()
                    .find(|member| member.shards.contains(&ShardId(shard)));
                let address = owner.map(|member| member.address);
                let is_owner =
                    |candidate: &Broker| Some(&candidate.connection().address) == address.as_ref();
                if let Some((number, _)) =
                    self.brokers.iter().find(|(_, candidate)| is_owner(candidate))
                {
                    return Some(*number);
                }
            }
            None
        })
        .await
    }

    /// Returns any broker other than `than`.
    #[must_use]
    pub fn other(&self, than: usize) -> &Broker {
        let other = self.brokers.iter().find(|(number, _)| **number != than);
        other.expect("there are several").1
    }

    /// Kills a broker, and starts it again.
    pub async fn kill_and_restart(&mut self, number: usize) {
        let data = self.brokers.remove(&number).expect("it runs").kill().await;
        self.add(number, &data, &[]).await;
    }
}

async fn describe_cluster(broker: &Broker) -> Option<ClusterDescription> {
    broker.try_client().await.ok()?.admin().cluster().await.ok()
}
