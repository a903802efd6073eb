//! Places new topics, so that the sources and the dead-letter topic of a deployment are in the same shards,
//! and predicts the shards of each topic. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::bail;
use logmill_engine::dependencies::{chained_outputs, names_as_exchange, route_topic};
use logmill_model::internal::{Wiring, needs_first_shard, shards_for};
use logmill_model::{DeploymentSpec, ForeignName, ShardId, TopicName};

use super::resources::{Desired, Live, Request};
use crate::Result;

/// Where a new topic is created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Placement {
    Shard(ShardId),
    /// In the shards of a topic that exists, or that is new and has no placement.
    Like(TopicName),
}

/// The new topics whose shards the cluster must not choose.
pub(super) type Placements = BTreeMap<TopicName, Placement>;

/// The shards that a topic or deployment will be in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Location {
    Shard(ShardId),
    /// This many shards, from the first one on.
    Spread(usize),
    /// The one shard that the cluster will choose for this new topic.
    Chosen(TopicName),
}

impl Location {
    pub(super) const FIRST: Self = Self::Shard(ShardId::CONTROLLER);

    /// The shard that defines what is here, and checks its limits.
    pub(super) fn home(&self) -> Self {
        if matches!(self, Self::Spread(_)) { Self::FIRST } else { self.clone() }
    }

    /// Whether these shards include all of the other ones, in a cluster that spreads topics over `shard_count`.
    pub(super) fn contains(&self, other: &Self, shard_count: u16) -> bool {
        let Self::Spread(count) = *self else { return self == other };
        match other {
            Self::Shard(shard) => usize::from(shard.0) < count,
            Self::Spread(other) => *other <= count,
            Self::Chosen(_) => usize::from(shard_count) <= count,
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shard(shard) => write!(f, "shard {shard}"),
            Self::Spread(count) => write!(f, "shards 0 to {}", count - 1),
            Self::Chosen(topic) => write!(f, "the shard that the cluster chooses for {topic}"),
        }
    }
}

/// The location of a topic that exists, is declared, or can only be in the controller shard.
pub(super) fn locate(
    topic: &TopicName,
    desired: &Desired,
    live: &Live,
    placements: &Placements,
) -> Option<Location> {
    if let Some(found) = live.topic(topic.as_str()) {
        return Some(match found.shards.len() {
            0 => Location::Shard(found.shard.unwrap_or(ShardId::CONTROLLER)),
            count => Location::Spread(count),
        });
    }
    let Some(declared) = desired.topic(topic) else {
        return ForeignName::needs_declaration(topic).then_some(Location::FIRST);
    };
    let count = shards_for(declared.partitions, live.shard_count).len();
    Some(match (placements.get(topic), declared.shard) {
        (Some(Placement::Like(like)), _) => locate(like, desired, live, placements)?,
        (Some(&Placement::Shard(shard)), _) | (None, Some(shard)) => Location::Shard(shard),
        _ if live.shard_count <= 1 || needs_first_shard(topic, &declared.policy) => Location::FIRST,
        _ if count > 1 && declared.policy.dedupe_window_ms.is_none() => Location::Spread(count),
        _ => Location::Chosen(topic.clone()),
    })
}

/// A topic that exists or is declared.
enum Topic {
    /// It exists in one shard, or names its shard.
    Fixed(ShardId),
    /// It exists in this many shards.
    Spread(u32),
    New {
        partitions: u32,
        has_dedupe_window: bool,
    },
}

/// Topics that must be in the same shards.
struct Join<'a> {
    topics: BTreeSet<&'a TopicName>,
    /// The number of their shards must divide each of these, which 0 does not restrict.
    multiples: Vec<u32>,
    /// A spread output that must have all of their shards, with the number of its own.
    within: Option<(u32, &'a TopicName)>,
    /// Whether a queue routes failed records. If it creates its source, it runs in the controller shard.
    has_route: bool,
    /// Whether a client has named one as an alternate or dead-letter exchange, which needs a part in the controller shard.
    has_exchange: bool,
}

/// The topics that must be in the shards that run a deployment.
pub(super) fn joined(settings: &DeploymentSpec) -> impl Iterator<Item = &TopicName> {
    settings.inputs().chain(settings.dlq())
}

/// The outputs that each shard of a deployment must have, because their bindings run in its commits.
pub(super) fn local_outputs<'a>(
    settings: &'a DeploymentSpec,
    desired: &Desired,
    live: &Live,
) -> BTreeSet<&'a TopicName> {
    let is_route_only = |topic: &&TopicName| {
        let policy = desired.topic(topic).map(|declared| declared.policy);
        let policy = policy.or_else(|| Some(live.topic(topic.as_str())?.policy));
        policy.map_or_else(|| ForeignName::is_predeclared(topic), |policy| policy.route_only)
    };
    let declared = desired.resources.iter().filter_map(|resource| resource.settings.as_ref());
    let others = (live.deployments.iter())
        .filter(|found| !desired.declares(found.world.into(), found.name.as_str()))
        .map(|found| &found.settings);
    let writer = Wiring::new(settings, Vec::new());
    let readers = declared.chain(others);
    let needs_commit = |output: &&TopicName| {
        let mut readers = readers.clone().filter(|reader| reader.on.contains(output));
        readers.any(|reader| Wiring::new(reader, Vec::new()).needs_commit_of(&writer))
    };
    let route_only = chained_outputs(settings).filter(is_route_only);
    route_only.chain(settings.outputs().filter(needs_commit)).collect()
}

pub(super) fn of_project(desired: &Desired, live: &Live) -> Result<Placements> {
    let routes: Vec<_> = (desired.resources.iter())
        .map(|resource| route_topic(resource.settings.as_ref()?))
        .collect();
    let mut topics = BTreeMap::new();
    let mut joins = Vec::new();
    let all_settings = desired.resources.iter().filter_map(|resource| resource.settings.as_ref());
    let unplaced = Placements::new();
    let is_spreading = live.shard_count > 1;
    for topic in
        all_settings.clone().flat_map(DeploymentSpec::topics).chain(routes.iter().flatten())
    {
        // Replaced below if it exists or is declared.
        if ForeignName::needs_declaration(topic) && is_spreading {
            topics.insert(topic, Topic::Fixed(ShardId::CONTROLLER));
        }
    }
    for found in &live.topics {
        let topic = match u32::try_from(found.shards.len())? {
            0 => found.shard.map(Topic::Fixed),
            count => Some(Topic::Spread(count)),
        };
        topics.extend(topic.map(|topic| (&found.name, topic)));
    }
    // Such a topic gets the shards of the first deployment that uses it, even as an output.
    let mut implicit: BTreeSet<_> = all_settings.flat_map(joined).collect();
    implicit.retain(|topic| locate(topic, desired, live, &unplaced).is_none());
    for (resource, route) in desired.resources.iter().zip(&routes) {
        if let Request::Topic(request) = &resource.request
            && live.topic(&resource.name).is_none()
        {
            let has_dedupe_window = request.policy.dedupe_window_ms.is_some();
            let topic = match request.shard {
                Some(shard) => Topic::Fixed(shard),
                None if is_spreading && needs_first_shard(&request.topic, &request.policy) => {
                    Topic::Fixed(ShardId::CONTROLLER)
                }
                None => Topic::New { partitions: request.partitions, has_dedupe_window },
            };
            topics.insert(&request.topic, topic);
        }
        let Some(after) = &resource.settings else { continue };
        let before = live.deployment(&resource.name).map(|found| &found.settings);
        let mut multiples = Vec::from_iter(after.stream().map(|stream| stream.lanes));
        if after.uses_claims() || after.dead_letter_route().is_some() {
            multiples.push(1);
        }
        let mut local = local_outputs(after, desired, live);
        local.extend(route);
        // Nothing is forwarded to a shard without the bindings, if all shards have them.
        let everywhere = Some(Location::Spread(live.shard_count.into()));
        local.retain(|output| locate(output, desired, live, &unplaced) != everywhere);
        let spread = |output: &TopicName| match topics.get(output) {
            Some(Topic::Spread(count)) => Some(*count),
            _ => None,
        };
        let within = local.iter().filter_map(|output| Some((spread(output)?, *output))).min();
        local.retain(|output| spread(output).is_none());
        let all = before.into_iter().chain([after]).flat_map(joined).chain(local);
        let created = after.managed_topics().filter(|topic| implicit.remove(*topic));
        let all: BTreeSet<_> = all.chain(created).collect();
        // Its missing outputs are created in its shards too.
        let missing =
            after.outputs().filter(|topic| locate(topic, desired, live, &unplaced).is_none());
        let is_exchange = |topic: &TopicName| {
            live.deployments.iter().any(|found| names_as_exchange(&found.settings, topic))
        };
        joins.push(Join {
            has_exchange: all.iter().copied().chain(missing).any(is_exchange),
            topics: all,
            multiples,
            within,
            has_route: route.is_some(),
        });
    }
    decide(&topics, joins, live.shard_count)
}

/// With a `shard_count` of 1, all topics that the cluster places are in the controller shard anyway.
fn decide(
    topics: &BTreeMap<&TopicName, Topic>,
    joins: Vec<Join<'_>>,
    shard_count: u16,
) -> Result<Placements> {
    let mut placements = Placements::new();
    for Join { topics: names, mut multiples, within, has_route, has_exchange } in merge(joins) {
        let mut fixed = None;
        let mut spread = None;
        // Each with the most shards that it can get.
        let mut new = Vec::new();
        for name in names {
            match topics.get(name) {
                Some(Topic::Fixed(shard)) => fixed = fixed.or(Some(Placement::Shard(*shard))),
                Some(Topic::Spread(count)) => spread = spread.or(Some((*count, name))),
                Some(Topic::New { partitions, has_dedupe_window }) => {
                    new.push((if *has_dedupe_window { 1 } else { *partitions }, name));
                }
                // Its deployment creates it.
                None => {}
            }
        }
        new.sort_unstable();
        multiples.extend(new.iter().map(|(count, _)| *count));
        let Some(&(count, first)) = new.first() else { continue };
        if let Some((shards, like)) = spread {
            if !multiples.iter().all(|other| other.is_multiple_of(shards)) {
                let name = new.iter().find(|(most, _)| !most.is_multiple_of(shards));
                let name = name.map_or(first, |(_, name)| *name);
                bail!(
                    "topic {name} must be spread over {shards} shards like topic {like}; the partitions and the lanes of their deployments must then be multiples of {shards}, without a dedupe window or idempotency"
                );
            }
            fixed = Some(Placement::Like(like.clone()));
        }
        let fixed = fixed.or_else(|| {
            let (shards, like) = within?;
            let fits = multiples.iter().all(|other| other.is_multiple_of(shards));
            Some(if fits {
                Placement::Like(like.clone())
            } else {
                Placement::Shard(ShardId::CONTROLLER)
            })
        });
        let needs_first = has_route || (has_exchange && shards_for(count, shard_count).len() == 1);
        let (placement, followers) = match fixed {
            Some(placement) => (placement, &new[..]),
            None if shard_count <= 1 => continue,
            // Whichever divisor of `count` the cluster chooses then suits all.
            None if !needs_first && multiples.iter().all(|other| other.is_multiple_of(count)) => {
                (Placement::Like(first.clone()), &new[1..])
            }
            None => (Placement::Shard(ShardId::CONTROLLER), &new[..]),
        };
        placements.extend(followers.iter().map(|&(_, name)| (name.clone(), placement.clone())));
    }
    Ok(placements)
}

/// Merges the joins that have a topic in common.
fn merge(joins: Vec<Join<'_>>) -> Vec<Join<'_>> {
    let mut merged: Vec<Join<'_>> = Vec::new();
    for mut join in joins {
        while let Some(at) = merged.iter().position(|other| !other.topics.is_disjoint(&join.topics))
        {
            let other = merged.swap_remove(at);
            join.topics.extend(other.topics);
            join.multiples.extend(other.multiples);
            join.within = join.within.into_iter().chain(other.within).min();
            join.has_route |= other.has_route;
            join.has_exchange |= other.has_exchange;
        }
        merged.push(join);
    }
    merged
}

#[cfg(test)]
mod tests {
    use itertools::Itertools as _;

    use super::*;

    /// Topic `pN` is new and has N partitions. Each join has topics and a multiple. With `within`, it has
    /// `spread` as an output.
    fn placed(joins: &[(&str, u32)], shard_count: u16) -> String {
        let names = ["p2", "p4", "p6", "p8", "dedupe", "pinned", "spread", "implicit"];
        let names = names.map(|name| name.parse::<TopicName>().unwrap());
        let topics = names.iter().filter_map(|name| {
            let topic = match name.as_str() {
                "dedupe" => Topic::New { partitions: 8, has_dedupe_window: true },
                "pinned" => Topic::Fixed(ShardId(3)),
                "spread" => Topic::Spread(4),
                new => Topic::New { partitions: new[1..].parse().ok()?, has_dedupe_window: false },
            };
            Some((name, topic))
        });
        let joins = joins.iter().map(|(text, multiple)| Join {
            topics: names.iter().filter(|name| text.contains(name.as_str())).collect(),
            within: text.contains("within").then_some((4, &names[6])),
            has_route: text.contains("route"),
            has_exchange: text.contains("exchange"),
            multiples: vec![*multiple],
        });
        let Ok(placements) = decide(&topics.collect(), joins.collect(), shard_count) else {
            return "rejected".to_owned();
        };
        let mut shown = placements.iter().map(|(name, placement)| match placement {
            Placement::Shard(shard) => format!("{name}:{shard}"),
            Placement::Like(like) => format!("{name}:{like}"),
        });
        shown.join(" ")
    }

    #[test]
    fn joined_topics_are_created_in_the_same_shards() {
        for (joins, expected) in [
            (&[("p4", 0), ("p8", 0)][..], ""),
            (&[("p4 p8", 0)], "p8:p4"),
            (&[("p8 implicit", 0), ("p2 p6", 0), ("p6 implicit", 0)], "p6:p2 p8:p2"),
            (&[("p4 p6", 0)], "p4:0 p6:0"),
            (&[("p2 dedupe", 0)], "p2:dedupe"),
            (&[("p4", 1), ("p4 p8", 0)], "p4:0 p8:0"),
            (&[("p4", 4)], ""),
            (&[("p4 pinned", 1)], "p4:3"),
            (&[("p8 spread", 0)], "p8:spread"),
            (&[("dedupe implicit route", 1)], "dedupe:0"),
            (&[("dedupe p2", 0), ("p2 implicit exchange", 0)], "dedupe:0 p2:0"),
            (&[("p2 exchange", 0), ("p2 dedupe", 0)], "dedupe:0 p2:0"),
            (&[("p4 p8 exchange", 0)], "p8:p4"),
            (&[("p8 within", 0)], "p8:spread"),
            (&[("p6 within", 0)], "p6:0"),
            (&[("p6 pinned within", 0)], "p6:3"),
            (&[("p6 spread", 0)], "rejected"),
            (&[("dedupe spread", 0)], "rejected"),
            (&[("p8 spread", 1)], "rejected"),
        ] {
            assert_eq!(placed(joins, 4), expected, "{joins:?}");
        }
        assert_eq!(placed(&[("p4 p8", 1), ("p2 pinned", 0)], 1), "p2:3");
    }
}
