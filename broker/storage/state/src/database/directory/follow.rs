//! Publishes this shard's contents and follows those of the others: the controller shard allocates
//! names, and the others replicate its tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use logmill_log::Contents;
use logmill_model::{
    CommitClass, Offset, PartitionId, RecordBatch, ShardId, TopicId, TopicName, TopicPolicy,
};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use super::Directory;
use crate::database::{CatalogChange, Database};
use crate::internal::{
    CatalogRecord, Moving, PlacedName, PlacedPolicy, PlacementRecord, ShardContents, TokensRecord,
};
use crate::views::catalog::CatalogCopy;
use crate::{Append, Commit, Error};

/// How long to wait after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often a shard publishes its offsets, if they have changed.
const OFFSETS_INTERVAL: Duration = Duration::from_secs(5);
/// The most changed policies in one commit, which must stay within its size limit. The next commit has the rest.
const POLICY_CHANGES_MAX: usize = 16;

/// The offsets of each partition of each topic.
type Offsets = BTreeMap<TopicName, BTreeMap<u32, Range<Offset>>>;

/// Adds the placement changes that result from the contents that `shard` has published.
fn follow(change: &mut CatalogChange, catalog: &CatalogCopy, shard: ShardId, known: &Contents) {
    let published = &known[&shard];
    let has = |shard: &ShardId, name: &PlacedName| {
        known.get(shard).is_some_and(|contents| contents.has(name))
    };
    let is_sealed = |shard: &ShardId, name: &PlacedName| {
        let PlacedName::Topic(name) = name else { return false };
        let topic = known.get(shard).and_then(|contents| contents.topics.get(name));
        topic.is_some_and(|topic| matches!(topic.moving, Some(Moving::Sealed(_))))
    };
    let topics = published.topics.iter();
    let topics = topics.map(|(name, topic)| (PlacedName::Topic(name.clone()), topic.partitions));
    let deployments =
        published.deployments.iter().map(|name| (PlacedName::Deployment(name.clone()), 0));
    let existing = topics.chain(deployments).map(|(name, partitions)| (name, None, partitions));
    let claims = published.claims.iter().filter(|(name, _)| !published.has(name));
    let claims = claims.map(|(name, claim)| (name.clone(), Some(claim.claim), claim.partitions));
    for (name, claim, partitions) in existing.chain(claims) {
        let is_full = change.catalog.len() >= POLICY_CHANGES_MAX;
        let claimed_policy = claim.and_then(|_| published.claims.get(&name)?.policy.as_ref());
        // A name is granted only together with its policy.
        if is_full && claimed_policy.is_some() {
            continue;
        }
        let place = catalog.place(&name);
        // A moving topic is in both shards for a while. It belongs to the one that has not sealed it.
        let is_elsewhere = |place: &PlacementRecord| {
            let is_live_there = has(&place.shard, &name) && !is_sealed(&place.shard, &name);
            place.shard != shard && (claim.is_some() || is_live_there || is_sealed(&shard, &name))
        };
        if catalog.has(&name) || place.is_some_and(is_elsewhere) {
            continue;
        }
        let id = TopicId(TopicId::FIRST_USER + change.next_offset(catalog));
        let same = place.filter(|place| claim.is_none_or(|claim| claim == place.claim));
        let (id, claim) =
            same.map_or_else(|| (id, claim.unwrap_or_default()), |place| (place.id, place.claim));
        let policy = match &name {
            PlacedName::Deployment(queue) if !is_full => {
                claimed_policy.or_else(|| published.policies.get(queue))
            }
            _ => same.and_then(|place| place.policy.as_ref()),
        };
        let next = PlacementRecord { id, shard, claim, partitions, policy: policy.cloned() };
        if place != Some(&next) {
            change.catalog.push(CatalogRecord::Place(name, Some(next)));
        }
    }
    let gone = |(name, place): &(&PlacedName, &PlacementRecord)| {
        let is_used = published.has(name) || published.claims.contains_key(name);
        place.shard == shard && !is_used && !known.keys().any(|other| has(other, name))
    };
    let gone = catalog.places().iter().filter(gone);
    change.catalog.extend(gone.map(|(name, _)| CatalogRecord::Place(name.clone(), None)));
}

/// Publishes this shard's contents and follows those of the others until the engine stops.
pub async fn run(db: Arc<Database>, stop: CancellationToken) {
    let Directory { shard, epoch, cluster, claims, missing, .. } = &db.directory;
    let Some(cluster) = cluster else { return };
    (0..cluster.shard_count()).for_each(|shard| cluster.add_shard(ShardId(shard)));
    let mut published = None;
    let mut others = cluster.contents();
    let mut claims = claims.subscribe();
    let mut requested = missing.subscribe();
    let mut catalog = db.views.watch(PartitionId::CATALOG);
    let mut tokens = db.views.watch(PartitionId::TOKENS);
    let mut offsets = db.published_offsets();
    let mut ticks = interval(OFFSETS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        claims.mark_unchanged();
        requested.mark_unchanged();
        catalog.mark_unchanged();
        tokens.mark_unchanged();
        let contents = db.contents(offsets.clone());
        if published.as_ref() != Some(&contents) {
            // After a restore, the others may not exist: then their names are free.
            contents.places.values().for_each(|place| cluster.add_shard(place.shard));
            cluster.publish(*shard, *epoch, contents.clone());
            published = Some(contents);
        }
        let known = Arc::clone(&others.borrow_and_update());
        missing.send_if_modified(|all| {
            let before = all.len();
            all.retain(|name| !known.values().any(|contents| contents.topics.contains_key(name)));
            all.len() < before
        });
        let followed = match *shard {
            ShardId::CONTROLLER => db.grant_names(&known).await,
            _ => db.copy_tokens(&known).await,
        };
        if let Err(error) = &followed {
            tracing::warn!(%error, "failed to sync with the other shards; retrying");
        }
        tokio::select! {
            () = stop.cancelled() => return,
            Ok(()) = claims.changed() => {}
            Ok(()) = requested.changed() => {}
            Ok(()) = catalog.changed() => {}
            Ok(()) = tokens.changed() => {}
            Ok(()) = others.changed() => {}
            _ = ticks.tick(), if *shard != ShardId::CONTROLLER => offsets = db.published_offsets(),
            () = sleep(RETRY_DELAY), if followed.is_err() => {}
        }
    }
}

impl Database {
    /// The offsets that the controller shard needs for the lag of groups.
    fn published_offsets(&self) -> Offsets {
        let mut offsets = Offsets::new();
        if self.directory.shard != ShardId::CONTROLLER {
            let catalog = self.views.catalog();
            for (id, range) in self.log.partitions() {
                if let Some(topic) = catalog.topic_name(id.topic)
                    && catalog.forwarded_to(id).is_none()
                    && id.number() == id.index
                {
                    offsets.entry(topic.clone()).or_default().insert(id.index, range);
                }
            }
        }
        offsets
    }

    fn contents(&self, offsets: Offsets) -> ShardContents {
        // A claim ends once the catalog has its name. In the other order, a new name could be in neither.
        let claims = self.directory.claims.borrow().clone();
        let catalog = self.views.catalog();
        let copied = |(name, topic): (_, &Arc<_>)| (Clone::clone(name), Clone::clone(&**topic));
        let visible =
            catalog.topics().filter(|(_, topic)| !topic.is_arriving() && !topic.is_replica());
        let deployments = catalog.deployments().filter(|(name, _)| !catalog.is_replica(name));
        let wiring = self.directory.wiring(&catalog).filter(|(name, _)| !catalog.is_replica(name));
        let policies = catalog.active_settings().filter_map(|(name, settings)| {
            let policy = PlacedPolicy::from_settings(settings)?;
            (self.directory.shard != ShardId::CONTROLLER && !catalog.is_replica(name))
                .then(|| (name.clone(), policy))
        });
        let places = catalog.places().iter();
        let places =
            places.map(|(name, place)| (name.clone(), PlacementRecord { policy: None, ..*place }));
        let is_spreading =
            self.directory.shard == ShardId::CONTROLLER && self.directory.shard_count() > 1;
        let tokens = self.views.tokens();
        let tokens = tokens.by_name.iter().filter(|_| self.directory.shard == ShardId::CONTROLLER);
        ShardContents {
            topics: visible.map(copied).collect(),
            deployments: deployments.map(|(name, _)| name.clone()).collect(),
            wiring: wiring.map(|(name, wiring)| (name.clone(), wiring)).collect(),
            policies: policies.collect(),
            proxies: catalog.proxies().keys().cloned().collect(),
            revision: if is_spreading { catalog.end() } else { Offset::ZERO },
            claims,
            missing: self.directory.missing.borrow().clone(),
            places: places.collect(),
            tokens: tokens.map(|(name, token)| (name.clone(), (**token).clone())).collect(),
            offsets,
        }
    }

    /// Records the placement of other shards' names, and grants their claims.
    async fn grant_names(&self, known: &Contents) -> Result<(), Error> {
        let others = || known.iter().filter(|(shard, _)| **shard != ShardId::CONTROLLER);
        let catalog = self.views.catalog();
        for (name, place) in catalog.places() {
            let PlacedName::Topic(topic) = name else { continue };
            let topic = known.get(&place.shard).and_then(|contents| contents.topics.get(topic));
            if let Some(topic) = topic.filter(|topic| topic.partitions > place.partitions) {
                self.init_group_offsets(place.id, place.partitions..topic.partitions).await?;
            }
        }
        let plan = |catalog: &CatalogCopy| {
            let class = CommitClass::Housekeeping;
            let mut change = CatalogChange { class, ..CatalogChange::default() };
            others().for_each(|(shard, _)| follow(&mut change, catalog, *shard, known));
            for topic in
                others().flat_map(|(_, contents)| &contents.missing).collect::<BTreeSet<_>>()
            {
                if catalog.group_topic(topic).is_none() {
                    let partitions = self.directory.default_partitions();
                    change.create_topic(catalog, topic, partitions, TopicPolicy::default(), None);
                }
            }
            Ok((change, ()))
        };
        self.change_catalog(plan).await
    }

    /// Replicates the controller shard's tokens.
    async fn copy_tokens(&self, known: &Contents) -> Result<(), Error> {
        let Some(first) = known.get(&ShardId::CONTROLLER) else { return Ok(()) };
        let own = self.views.tokens();
        let is_new = |(name, token): &(&_, &_)| {
            own.by_name.get(name).is_none_or(|current| **current != **token)
        };
        let new = first.tokens.iter().filter(is_new);
        let new = new.map(|(name, token)| TokensRecord(name.clone(), Some(token.clone())));
        let revoked = own.by_name.keys().filter(|name| !first.tokens.contains_key(name));
        let revoked = revoked.map(|name| TokensRecord(name.clone(), None));
        let records: Vec<_> = new.chain(revoked).map(|record| record.encode()).collect();
        if records.is_empty() {
            return Ok(());
        }
        let append = Append::new(PartitionId::TOKENS, RecordBatch::from_records(&records)?);
        let class = CommitClass::Housekeeping;
        self.commit(Commit { appends: vec![append], class, ..Commit::default() }).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::Timestamp;

    use super::*;
    use crate::internal::{NameClaim, TopicRecord};
    use crate::views::view::{AppendPoint, View as _};

    fn topic(name: &str) -> PlacedName {
        PlacedName::Topic(name.parse().unwrap())
    }

    /// A shard with these topics, which claims others.
    fn shard(topics: &[&str], claims: &[(&str, u64)]) -> ShardContents {
        let record = TopicRecord::new(TopicId(16), 2, Timestamp(1));
        let claim = |(name, claim): &(&str, u64)| {
            (topic(name), NameClaim { claim: *claim, partitions: 2, policy: None })
        };
        ShardContents {
            topics: topics.iter().map(|name| (name.parse().unwrap(), record.clone())).collect(),
            claims: claims.iter().map(claim).collect(),
            ..ShardContents::default()
        }
    }

    /// Applies the contents of shards 1 and 2, and returns the placements with shard and claim.
    fn places(catalog: &mut CatalogCopy, one: ShardContents, two: ShardContents) -> Vec<String> {
        let known = BTreeMap::from([(ShardId(1), one), (ShardId(2), two)]);
        for number in [1, 2] {
            let mut change = CatalogChange::default();
            follow(&mut change, catalog, ShardId(number), &known);
            for record in change.catalog {
                let at = AppendPoint { offset: Offset::ZERO, time: Timestamp(0) };
                catalog.view_mut().fold(at, record);
            }
        }
        let shown = |(name, place): (&PlacedName, &PlacementRecord)| {
            format!("{name}: {} for {}", place.shard, place.claim)
        };
        catalog.places().iter().map(shown).collect()
    }

    #[test]
    fn name_is_granted_to_the_first_claimant_and_freed_when_unused() {
        let mut catalog = CatalogCopy::default();
        let nothing = || shard(&[], &[]);
        let both = (shard(&[], &[("a", 7)]), shard(&[], &[("a", 8), ("b", 9)]));
        let given = ["topic a: 1 for 7", "topic b: 2 for 9"];
        assert_eq!(places(&mut catalog, both.0, both.1), given);
        assert_eq!(
            places(&mut catalog, shard(&["a"], &[]), nothing()),
            given[..1],
            "b was given up"
        );
        // The old claim could be used to create the name before its shard learns that it was freed.
        let again = places(&mut catalog, shard(&[], &[("a", 10)]), nothing());
        assert_eq!(again, ["topic a: 1 for 10"], "another claim");
        assert!(places(&mut catalog, nothing(), nothing()).is_empty());
    }

    #[test]
    fn the_policies_of_queues_are_recorded_in_commits_of_bounded_size() {
        let queues = |json: Option<&str>| {
            let mut contents = ShardContents::default();
            for number in 0..=POLICY_CHANGES_MAX {
                contents.deployments.insert(format!("q{number}").parse().unwrap());
            }
            if let Some(json) = json {
                let policy = PlacedPolicy {
                    on: vec!["t".parse().unwrap()],
                    json: Some(json.to_owned()),
                    message_bytes_max: None,
                };
                let names = contents.deployments.iter();
                contents.policies = names.map(|name| (name.clone(), policy.clone())).collect();
            }
            contents
        };
        let mut catalog = CatalogCopy::default();
        for json in [Some("first"), Some("second"), None] {
            for expected in [POLICY_CHANGES_MAX, POLICY_CHANGES_MAX + 1] {
                places(&mut catalog, queues(json), ShardContents::default());
                let current = catalog.places().values().filter(|place| {
                    place.policy.as_ref().and_then(|policy| policy.json.as_deref()) == json
                });
                assert_eq!(current.count(), expected, "{json:?}");
            }
        }
    }

    #[test]
    fn the_name_of_a_queue_is_granted_only_together_with_its_policy() {
        let policy = Some(PlacedPolicy {
            on: vec!["t".parse().unwrap()],
            json: Some("{}".to_owned()),
            message_bytes_max: None,
        });
        let mut catalog = CatalogCopy::default();
        // The later claims replace the placements of deleted queues.
        for (claim, policy) in [(7, policy.clone()), (8, None), (9, policy)] {
            let mut contents = ShardContents::default();
            for number in 0..=POLICY_CHANGES_MAX {
                let name = PlacedName::Deployment(format!("q{number}").parse().unwrap());
                contents
                    .claims
                    .insert(name, NameClaim { claim, partitions: 0, policy: policy.clone() });
            }
            // The claims with policies need two commits.
            for _ in 0..2 {
                places(&mut catalog, contents.clone(), ShardContents::default());
                for place in catalog.places().values().filter(|place| place.claim == claim) {
                    assert_eq!(place.policy, policy);
                }
            }
            let granted = catalog.places().values().filter(|place| place.claim == claim);
            assert_eq!(granted.count(), POLICY_CHANGES_MAX + 1);
        }
    }

    #[test]
    fn a_sealed_topic_changes_its_place_before_the_old_shard_deletes_it() {
        let mut catalog = CatalogCopy::default();
        let mut sealed = shard(&["a"], &[]);
        for topic in sealed.topics.values_mut() {
            topic.moving = Some(Moving::Sealed(ShardId(2)));
        }
        assert_eq!(places(&mut catalog, sealed.clone(), shard(&[], &[])), ["topic a: 1 for 0"]);
        for _ in 0..2 {
            let moved = places(&mut catalog, sealed.clone(), shard(&["a"], &[]));
            assert_eq!(moved, ["topic a: 2 for 0"]);
        }
    }

    #[test]
    fn a_topic_that_moves_keeps_its_place_until_only_the_new_shard_has_it() {
        let mut catalog = CatalogCopy::default();
        let has = || shard(&["a"], &[]);
        let nothing = || shard(&[], &[]);
        assert_eq!(places(&mut catalog, has(), nothing()), ["topic a: 1 for 0"]);
        let id = catalog.place(&topic("a")).unwrap().id;
        assert_eq!(places(&mut catalog, has(), has()), ["topic a: 1 for 0"]);
        assert_eq!(places(&mut catalog, nothing(), has()), ["topic a: 2 for 0"]);
        assert_eq!(catalog.place(&topic("a")).unwrap().id, id, "groups continue");
    }
}
