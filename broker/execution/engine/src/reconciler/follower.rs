//! Copies the definitions that a shard needs from the controller's catalog to its own, and creates
//! their cursors.
//!
//! A *resource* is a topic or a deployment, and a shard's copy of one is a *replica*. In this file,
//! `all` is the controller's catalog and `own` is this shard's.

use std::collections::{BTreeMap, BTreeSet};

use logmill_catalog::Catalog;
use logmill_catalog::limits::COMMIT_BYTES;
use logmill_model::internal::{DeploymentRecord, ResourceName};
use logmill_model::{
    BatchBuilder, DeploymentName, DeploymentSpec, StartPosition, Timestamp, TopicName, as_ms,
};
use logmill_state::views::catalog::CatalogCopy;
use logmill_wire::StartOffset;

use crate::Error;
use crate::limits::REPLICATION_WAIT;
use crate::reconciler::{Reconciler, Starts};

/// A commit of replicas takes no further resource once it has this many cursor records.
const COMMIT_CURSORS: usize = 4096;

/// The initial offsets of the lanes of each deployment whose replica was created since the shard
/// was opened. The controller requests them to complete the result of a deploy.
pub(crate) type FirstStarts = parking_lot::Mutex<BTreeMap<DeploymentName, Vec<StartOffset>>>;

/// Translates the start position `from` of a source that was added to a deployment at time `added`.
/// This shard may learn of that later, at `now`, and its lanes must skip no record that has arrived
/// in between.
fn start(from: StartPosition, added: Timestamp, now: Timestamp) -> StartPosition {
    // While the deploy request still waits for this shard, its client has produced nothing since,
    // although its bindings may have.
    let is_awaited = added.ms_until(now) < as_ms(REPLICATION_WAIT) / 2;
    match from {
        StartPosition::Latest if is_awaited => StartPosition::after(added),
        StartPosition::Latest => StartPosition::Time(added),
        StartPosition::Ago(ms) => StartPosition::Time(added.minus_ms(ms)),
        // Only offset 0 is allowed outside the controller shard.
        StartPosition::Offset(_) => StartPosition::Earliest,
        from => from,
    }
}

impl Reconciler {
    /// Updates this shard's replicas of the `changed` resources from the controller's catalog,
    /// `all`. When this returns, the lanes run the active versions, or are stopped until their
    /// module is compiled. The initial offsets of new deployments are added to `first`.
    pub(crate) async fn replicate(
        &self,
        all: &Catalog,
        changed: &BTreeSet<ResourceName>,
        first: &FirstStarts,
    ) -> Result<(), Error> {
        let own = self.db.views.catalog();
        let mut names = Vec::from_iter(all.needed_in(self.db.directory.shard, &own, changed));
        names.retain(|name| self.differs(&own, all, name));
        let deployments = BTreeSet::from_iter(names.iter().filter_map(|name| match name {
            ResourceName::Deployment(name) => Some(name.clone()),
            ResourceName::Topic(_) => None,
        }));

        let _change = self.supervisor.control.begin().await;
        let mut starts = Starts::new();
        for name in &deployments {
            let Some(record) = all.deployment(name) else {
                continue;
            };
            for (source, (from, added)) in &record.starts {
                let from = start(*from, *added, self.db.clock.now());
                self.find_starts(all, name, std::slice::from_ref(source), from, &mut starts)
                    .await?;
            }
            if let Some(digest) = self.supervisor.module_of(all, name)
                && self.db.peers.is_current()
                && self.supervisor.modules.is_compiled(digest)
            {
                // Load the module while the lanes still run. If that fails, the activation reports
                // it.
                let _ = self.supervisor.modules.get(digest).await;
            }
        }

        let _locks = self.lock(&deployments).await;
        let commit = Box::pin(self.commit_replicas(all, &names, &starts, first));
        self.while_stopped(&deployments, &starts, commit).await
    }

    /// Returns whether this shard's replica of a resource differs from its definition in `all`, or
    /// lacks a lane.
    fn differs(&self, own: &Catalog, all: &Catalog, name: &ResourceName) -> bool {
        let name = match name {
            ResourceName::Topic(name) => {
                return own.topic(name).map(|topic| &**topic)
                    != self.topic_replica(all, name).as_ref();
            }
            ResourceName::Deployment(name) => name,
        };
        let (Some(record), Some(wanted), Some(active)) =
            (own.deployment(name), all.deployment(name), all.active_version(name))
        else {
            return true;
        };

        let settings = &active.settings;
        let partitions = |catalog: &Catalog, topic: &TopicName| {
            catalog.topic(topic).map(|topic| topic.partitions)
        };
        let lacks_lanes = || {
            let mut topics = settings.inputs().chain(settings.tables());
            if topics.any(|topic| partitions(own, topic) != partitions(all, topic)) {
                return true;
            }
            let lanes = own.lanes(record.id, settings.inputs());
            lanes.iter().any(|lane| self.db.views.cursor(*lane).is_none())
        };
        // Each shard has its own record count.
        let expected = DeploymentRecord {
            records_before: record.records_before,
            ..DeploymentRecord::clone(wanted)
        };
        **record != expected
            || !version_settings(own, name).eq(version_settings(all, name))
            || (self.supervisor.has_lanes_of(record) && lacks_lanes())
    }

    /// Commits the replicas of the resources in `names`. If that takes several commits, the shard
    /// accepts no records in between.
    async fn commit_replicas(
        &self,
        all: &Catalog,
        mut names: &[ResourceName],
        starts: &Starts,
        first: &FirstStarts,
    ) -> Result<(), Error> {
        while !names.is_empty() {
            let plan = |own: &CatalogCopy| {
                let mut transition = self.transition(own, all, starts);
                let mut bytes = 0;
                let mut done = 0;
                while done < names.len()
                    && bytes < COMMIT_BYTES
                    && transition.change.cursors.len() < COMMIT_CURSORS
                {
                    let before = transition.change.catalog.len();
                    transition.add(&names[done])?;
                    let added = transition.change.catalog[before..].iter();
                    bytes += added
                        .map(|record| BatchBuilder::encoded_bytes(&record.encode()))
                        .sum::<usize>();
                    done += 1;
                }
                if done < names.len() {
                    self.db.peers.set_current(false);
                }

                let is_new = |name: &DeploymentName| {
                    all.deployment(name)
                        .is_some_and(|record| own.deployment_name(record.id).is_none())
                };
                let mut first = first.lock();
                for name in &names[..done] {
                    if let ResourceName::Deployment(name) = name
                        && all.deployment(name).is_none()
                    {
                        first.remove(name);
                    }
                }
                first.extend(transition.start_offsets.into_iter().filter(|(name, _)| is_new(name)));
                Ok::<_, Error>((transition.change, done))
            };
            let done = self.db.catalog_writer.change(plan).await?;
            names = &names[done..];
        }
        Ok(())
    }

    /// Records whether this shard's replicas are known to be up to date. If they become so, starts
    /// all deployments. If they no longer are, stops all deployments, because their definitions may
    /// have changed.
    pub(crate) async fn set_current(&self, is_current: bool) {
        if self.db.peers.set_current(is_current) == is_current {
            return;
        }
        if is_current {
            self.supervisor.start_all();
        } else {
            let catalog = self.db.views.catalog();
            let _change = self.supervisor.control.begin().await;
            self.refresh(catalog.deployments().map(|(name, _)| name.clone()).collect()).await;
        }
    }
}

/// Iterates over the number and the settings of each stored version of a deployment.
fn version_settings<'a>(
    catalog: &'a Catalog,
    name: &'a DeploymentName,
) -> impl Iterator<Item = (u32, &'a DeploymentSpec)> {
    catalog.stored_versions(name).map(|(number, version)| (number, &version.settings))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_that_learns_of_an_activation_late_skips_no_record() {
        use StartPosition::{Earliest, Latest, Time};
        let (added, late) = (Timestamp(1000), Timestamp(90_000));
        assert_eq!(start(Latest, added, Timestamp(3000)), Time(Timestamp(1001)));
        assert_eq!(start(Latest, added, late), Time(added));
        assert_eq!(start(Earliest, added, late), Earliest);
    }
}
