//! The rules for a deployment whose topics are in several shards. Pure.
//!
//! A deployment runs in the shards of its sources. Its outputs and tables may be anywhere.

use logmill_model::internal::{PlacedName, TopicRecord, Wiring};
use logmill_model::{
    DeploymentName, DeploymentSpec, ForeignName, Offset, ShardId, StartPosition, TopicName, World,
};
use logmill_state::views::catalog::Catalog;

use super::rejected;
use super::stream::watermark_cycle;
use crate::Error;
use crate::dependencies::{chained_outputs, wiring_cycle};

/// The shards that run a deployment, if its sources are spread; otherwise empty.
pub(crate) fn spread_over<'a>(
    catalog: &'a Catalog,
    name: &DeploymentName,
    settings: &DeploymentSpec,
) -> &'a [ShardId] {
    match catalog.deployment(name) {
        Some(_) => catalog.shards_of(&PlacedName::Deployment(name.clone())),
        None => settings
            .on
            .iter()
            .find_map(|source| catalog.topic(source))
            .map_or(&[], |topic| topic.shards()),
    }
}

fn describe(shards: &[ShardId], own: ShardId) -> String {
    match shards {
        [] => format!("shard {own}"),
        [shard] => format!("shard {shard}"),
        [first, .., last] => format!("shards {first} to {last}"),
    }
}

/// Checks the settings that a deploy or rollback activates in shard `own`. The catalog has a proxy for each
/// topic of another shard, and `others` are the other deployments of this shard.
///
/// # Errors
/// [`Error::DeploymentRejected`], which does not name other deployments, since the caller may not see them.
pub(crate) fn check_deploy(
    catalog: &Catalog,
    own: ShardId,
    name: &DeploymentName,
    settings: &DeploymentSpec,
    others: &[Wiring],
) -> Result<(), Error> {
    let shards = spread_over(catalog, name, settings);
    for topic in settings.inputs().chain(settings.dlq()) {
        if let Some(record) = catalog.reachable_topic(topic)
            && (catalog.topic(topic).is_none() || record.shards() != shards)
        {
            return Err(misplaced(topic, record, name, shards, own));
        }
    }
    let mut remote = settings
        .outputs()
        .chain(settings.tables())
        .filter(|topic| catalog.topic(topic).is_none() && catalog.reachable_topic(topic).is_some());
    if let Some(topic) = remote.find(|topic| DeploymentName::from_timers_topic(topic).is_some()) {
        return Err(rejected(format!(
            "topic {topic} is in another shard and is named like the timers of a stream module, so it cannot be an output or a table of {name}"
        )));
    }
    for table in settings.tables() {
        let removes = catalog.reachable_topic(table).is_some_and(|at| at.policy.remove_processed);
        if removes && (catalog.topic(table).is_none() || !shards.is_empty()) {
            return Err(rejected(format!(
                "topic {table} removes processed records, so it cannot be a table of {name}, which runs in another shard"
            )));
        }
    }
    if !shards.is_empty() && settings.dead_letter_route().is_some() {
        return Err(rejected(format!(
            "{name} runs in several shards, so it cannot route failed records; use a dead-letter topic with bindings"
        )));
    }
    if !shards.is_empty() {
        check_spread(name, settings, shards.len(), catalog.deployment(name).is_none())?;
    }
    let wiring = wiring_of(catalog, own, name, settings);
    for topic in settings.on.iter().chain(chained_outputs(settings)) {
        if let Some(home) = route_only_shards(catalog, own, topic)
            && wiring.shards.iter().any(|shard| !home.contains(shard))
        {
            return Err(rejected(format!(
                "route-only topic {topic} is in {}, but {name} runs in {}, and a chain of bindings cannot cross shards; keep its sources in that topic's shard, or use a consumer module",
                describe(&home, own),
                describe(shards, own),
            )));
        }
    }
    check_pairs(&wiring, others)
}

/// The shards of a topic if it is route-only. The controller shard creates a missing predeclared exchange.
fn route_only_shards(catalog: &Catalog, own: ShardId, topic: &TopicName) -> Option<Vec<ShardId>> {
    let Some(record) = catalog.reachable_topic(topic) else {
        return ForeignName::is_predeclared(topic).then(|| vec![ShardId::CONTROLLER]);
    };
    let shards = if record.shards().is_empty() { vec![own] } else { record.shards().to_vec() };
    record.policy.route_only.then_some(shards)
}

/// How a deployment of shard `own` would use topics with these settings.
pub(crate) fn wiring_of(
    catalog: &Catalog,
    own: ShardId,
    name: &DeploymentName,
    settings: &DeploymentSpec,
) -> Wiring {
    let shards = spread_over(catalog, name, settings);
    Wiring::new(settings, if shards.is_empty() { vec![own] } else { shards.to_vec() })
}

/// Whether a deployment may conflict with one of any shard, and not only with the readers of its outputs.
pub(crate) fn concerns_all_shards(wiring: &Wiring) -> bool {
    matches!(wiring.world, World::Router | World::Binding)
        || (wiring.follows_upstream && !wiring.outputs.is_empty())
}

/// Whether [`check_wiring`] of one deployment needs to know the other.
pub(crate) fn are_related(one: &Wiring, other: &Wiring) -> bool {
    let feeds = |writer: &Wiring, reader: &Wiring| {
        writer.outputs.iter().any(|topic| reader.on.contains(topic))
    };
    feeds(one, other) || feeds(other, one) || (one.follows_upstream && other.follows_upstream)
}

/// Checks a deployment against the others of the cluster.
///
/// # Errors
/// As [`check_deploy`].
pub(crate) fn check_wiring(
    name: &DeploymentName,
    wiring: &Wiring,
    others: Vec<Wiring>,
) -> Result<(), Error> {
    check_pairs(wiring, &others)?;
    let cycle = wiring_cycle(wiring, others.into_iter());
    cycle.map_or(Ok(()), |topic| Err(watermark_cycle(name, topic)))
}

fn check_pairs(wiring: &Wiring, others: &[Wiring]) -> Result<(), Error> {
    others
        .iter()
        .try_for_each(|other| check_pair(wiring, other).and_then(|()| check_pair(other, wiring)))
}

fn misplaced(
    topic: &TopicName,
    record: &TopicRecord,
    name: &DeploymentName,
    shards: &[ShardId],
    own: ShardId,
) -> Error {
    let remedy = match (record.shards().len(), shards.len()) {
        (0 | 1, 0) => format!("while no deployment uses it, move it with `logmill topic move {topic} --shard {own}`"),
        _ => "a spread topic cannot move, so create one with `logmill topic create NAME --like TOPIC`, and copy the records to it with a binding".to_owned(),
    };
    rejected(format!(
        "topic {topic} is in {}, but {name} runs in {}, where its sources and its dead-letter topic must be; {remedy}",
        describe(record.shards(), own),
        describe(shards, own),
    ))
}

/// Rejects a module with these imports on spread sources, if its code is known to call `claim-key`.
///
/// A compiler imports only the interfaces that the code calls. Toolchains that embed an interpreter, as for
/// Python and JavaScript, import all of them, which proves nothing. Such a module is halted at its first claim.
pub(crate) fn check_claims(
    name: &DeploymentName,
    shards: &[ShardId],
    imports: &[String],
) -> Result<(), Error> {
    let has = |interface: &str| {
        let mut paths = imports.iter().filter_map(|import| import.split('@').next());
        paths.any(|path| path.strip_prefix("logmill:module/") == Some(interface))
    };
    let has_all = ["log", "clock", "random", "state"].into_iter().all(has);
    if shards.len() > 1 && has("idempotency") && !has_all {
        return Err(rejected(format!(
            "the module calls claim-key, but the sources of {name} are spread over shards, which cannot see each other's claims; use sources that are in one shard, from `logmill topic create NAME --shard 0`"
        )));
    }
    Ok(())
}

/// Rejects the settings that only one shard can honor.
fn check_spread(
    name: &DeploymentName,
    settings: &DeploymentSpec,
    count: usize,
    is_new: bool,
) -> Result<(), Error> {
    if settings.uses_claims() {
        return Err(rejected(format!(
            "the sources of {name} are spread over shards, which cannot detect each other's duplicates; use sources that are in one shard, from `logmill topic create NAME --shard 0`"
        )));
    }
    if let Some(lanes) = settings
        .stream()
        .map(|stream| stream.lanes)
        .filter(|lanes| !(*lanes as usize).is_multiple_of(count))
    {
        return Err(rejected(format!(
            "the sources of {name} are spread over {count} shards, so its lanes must be a multiple of {count}, got {lanes}"
        )));
    }
    match settings.delivery().map(|delivery| delivery.from) {
        Some(StartPosition::Offset(offset)) if is_new && offset > Offset::ZERO => {
            Err(rejected(format!(
                "the sources of {name} are spread over shards, so it cannot start at offset {offset} in all of them; start at a time, or deploy it paused and move each lane with `logmill module reset`"
            )))
        }
        _ => Ok(()),
    }
}

/// Checks a deployment against one that reads its outputs, if they are forwarded to that one's shards. The
/// writer's commit is durable by then, so the reader cannot reject a record or prevent a second copy.
fn check_pair(writer: &Wiring, reader: &Wiring) -> Result<(), Error> {
    let is_forwarded = writer.shards.iter().any(|shard| !reader.shards.contains(shard));
    // Nothing is forwarded to a spread router, but the shard that defines it does not have this writer.
    let is_unseen = reader.world == World::Router && writer.shards.first() != reader.shards.first();
    let Some(topic) = writer
        .outputs
        .iter()
        .find(|topic| (is_forwarded || is_unseen) && reader.on.contains(topic))
    else {
        return Ok(());
    };
    let why = match reader.world {
        World::Router => {
            "a router sees only produced records; use a binding or a consumer instead of the router"
        }
        World::Binding if reader.rejects_unrouted => {
            "a binding cannot reject them as unrouted; copy those to an alternate topic instead"
        }
        _ if reader.needs_commit_of(writer) => {
            "a chain of bindings copies a record only once within the same shards; bind the first topic to the final ones, or create this one with `logmill topic create NAME --like FIRST`"
        }
        _ => return Ok(()),
    };
    Err(rejected(format!(
        "a deployment of another shard writes records to topic {topic}, but {why}"
    )))
}

#[cfg(test)]
mod tests {
    use logmill_model::internal::CatalogRecord;
    use logmill_model::{OutputGrant, Timestamp, TopicId};

    use super::*;

    #[test]
    fn a_binding_cannot_forward_to_a_route_only_topic() {
        let topic = |name: &str| name.parse::<TopicName>().unwrap();
        let mut catalog = Catalog::default();
        for (id, name) in [(16, "in"), (17, "local"), (18, "remote"), (19, "storing")] {
            let mut record = TopicRecord::new(TopicId(id), 1, Timestamp(id));
            record.policy.route_only = ["local", "remote"].contains(&name);
            catalog.apply(&match id {
                16 | 17 => CatalogRecord::Topic(topic(name), Some(record)),
                _ => CatalogRecord::Proxy(topic(name), Some(record.to_proxy(ShardId(2)))),
            });
        }
        let name: DeploymentName = "d".parse().unwrap();
        let predeclared = "exchange..amq.topic";
        for (own, world, on, out, is_accepted) in [
            (1, World::Binding, "in", "local", true),
            (1, World::Binding, "in", "storing", true),
            (1, World::Binding, "in", "remote", false),
            (1, World::Consumer, "in", "remote", true),
            (0, World::Binding, "in", predeclared, true),
            (1, World::Binding, "in", predeclared, false),
            (1, World::Consumer, "in", predeclared, true),
            (0, World::Binding, predeclared, "storing", true),
            (1, World::Binding, predeclared, "storing", false),
        ] {
            let mut settings = DeploymentSpec::new(&name, world);
            settings.on = vec![topic(on)];
            settings.out = vec![OutputGrant { alias: None, topic: topic(out) }];
            let checked = check_deploy(&catalog, ShardId(own), &name, &settings, &[]);
            assert_eq!(checked.is_ok(), is_accepted, "{world} from {on} to {out} in shard {own}");
        }
    }

    #[test]
    fn claims_on_spread_sources_are_rejected_if_the_imports_prove_them() {
        let name: DeploymentName = "m".parse().unwrap();
        let both = [ShardId(0), ShardId(1)];
        for (shards, interfaces, is_accepted) in [
            (&both[..], "log idempotency", false),
            (&[][..], "log idempotency", true),
            (&both[..], "log state", true),
            (&both[..], "log clock random state idempotency http", true),
        ] {
            let imports: Vec<_> =
                interfaces.split(' ').map(|one| format!("logmill:module/{one}@0.1.1")).collect();
            assert_eq!(check_claims(&name, shards, &imports).is_ok(), is_accepted, "{interfaces}");
        }
    }
}
