//! Commits the deletions that [`cascade`] plans, and stops the deleted deployments.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use itertools::Itertools;
use logmill_model::internal::CatalogRecord;
use logmill_model::{
    CommitClass, DeploymentName, DeploymentSpec, Owner, Right, Timestamp, TopicName,
};
use logmill_state::Precondition;
use logmill_state::database::CatalogChange;
use logmill_state::limits::CATALOG_TRIES_MAX;
use logmill_state::views::catalog::{Catalog, CatalogCopy};
use logmill_wire::{DependentDeployment, DependentTopic, Dependents};

use super::{Deployments, run_to_completion};
use crate::cascade::{self, Deletion, Ending, Removal, TopicFacts, Unbind};
use crate::settings::{rejected, require_owner};
use crate::{Error, Principal};

/// Checks a request against the catalog that its commit changes, and returns further preconditions.
pub(super) type Check<'a> = &'a (dyn Fn(&Catalog) -> Result<Vec<Precondition>, Error> + Sync);

pub(super) const UNCONDITIONAL: Check<'static> = &|_| Ok(Vec::new());

impl TopicFacts for Deployments {
    fn is_held(&self, topic: &TopicName) -> bool {
        self.replays.writes_to(topic)
            || self.groups.names().iter().any(|group| self.groups.topics_of(group).contains(topic))
    }

    fn is_empty(&self, name: &TopicName) -> bool {
        let Ok(topic) = self.db.topic(name) else { return false };
        let has_records = !topic.policy.route_only
            && topic.local_partitions().any(|id| !self.db.log.ends(id).is_empty());
        let schedules = self.db.views.schedules();
        topic.is_local()
            && !has_records
            && schedules.count(topic.id) == 0
            && schedules.crons().values().all(|cron| cron.entry.topic != *name)
    }
}

impl Deployments {
    /// Deletes a deployment with its versions and cursors, and with its [dependents](Self::dependents).
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`]; [`Error::DeploymentRejected`] if it is a filter in use; [`Error::TopicInUse`] if
    /// another deployment reads its timers topic; [`Error::InvalidParameter`] if it does not have the given `owner`.
    pub async fn delete(&self, name: &DeploymentName, owner: Option<&Owner>) -> Result<(), Error> {
        self.delete_with(name, owner, Ending::Deleted).await.map(drop)
    }

    /// Like [`delete`](Self::delete), and returns what was deleted with the deployment.
    ///
    /// # Errors
    /// As [`delete`](Self::delete).
    pub async fn delete_with(
        &self,
        name: &DeploymentName,
        owner: Option<&Owner>,
        ending: Ending,
    ) -> Result<Removal, Error> {
        let owner = owner.cloned();
        let resource = name.clone();
        let removal = self
            .delete_if(name.clone(), ending, move |catalog| {
                require_owner(
                    format_args!("deployment {resource}"),
                    catalog.existing(&resource)?.owner.as_ref(),
                    owner.as_ref(),
                )
            })
            .await?;
        self.remove_unused_modules().await;
        Ok(removal)
    }

    /// Deletes a deployment if `check` passes at the time of the commit.
    pub(super) async fn delete_if(
        &self,
        name: DeploymentName,
        ending: Ending,
        check: impl Fn(&Catalog) -> Result<(), Error> + Send + Sync + 'static,
    ) -> Result<Removal, Error> {
        let this = self.clone();
        self.run_change(name.clone(), async move {
            let (_change, lock) = this.supervisor.control.lock(&name).await;
            let check = |catalog: &Catalog| check(catalog).map(|()| Vec::new());
            let removal = this.commit_removal(Deletion::Deployment(&name, ending), &check).await?;
            drop(lock);
            Ok(this.finish_removal(removal).await)
        })
        .await
    }

    /// Deletes a topic and its records. One with a creation time other than `created_ts` counts as unknown.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`]; [`Error::TopicInUse`] while a deployment needs it; [`Error::InvalidParameter`] if it does
    /// not have the given `owner`.
    pub async fn delete_topic(
        &self,
        name: &TopicName,
        owner: Option<&Owner>,
        created_ts: Option<Timestamp>,
    ) -> Result<(), Error> {
        let check = |catalog: &Catalog| {
            let topic = catalog
                .topic(name)
                .filter(|topic| created_ts.is_none_or(|time| time == topic.created_ts));
            let topic = topic.ok_or_else(|| self.db.quarantine.no_topic(name))?;
            require_owner(format_args!("topic {name}"), topic.owner.as_ref(), owner)?;
            catalog.require_ordinary(name).map(|()| Vec::new())
        };
        self.commit_removal(Deletion::Topic(name, Unbind::None), &check).await.map(drop)
    }

    /// Deletes a topic with the bindings to and from it, and returns what was deleted with it.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`]; [`Error::TopicInUse`] if anything else uses it, or `if_unused` is set and it is the source
    /// of a binding.
    pub async fn remove_topic(&self, topic: TopicName, if_unused: bool) -> Result<Removal, Error> {
        let this = self.clone();
        let unbind = if if_unused { Unbind::Incoming } else { Unbind::All };
        run_to_completion(Box::pin(async move {
            let _change = this.supervisor.control.begin().await;
            let removal =
                this.commit_removal(Deletion::Topic(&topic, unbind), UNCONDITIONAL).await?;
            let mut removal = this.finish_removal(removal).await;
            removal.topics.remove(&topic);
            Ok(removal)
        }))
        .await
    }

    /// Deletes the topics of a `replaced` version that are now vacant, unused and empty, if the principal has `deploy` on
    /// them, and returns them. A failure is only logged, since the new version is in effect.
    pub async fn release(
        &self,
        principal: &Principal,
        replaced: Option<DeploymentSpec>,
    ) -> Removal {
        let mut released = Removal::default();
        let mut topics: Vec<TopicName> =
            replaced.iter().flat_map(DeploymentSpec::topics).cloned().collect();
        topics.retain(|topic| principal.allows(Right::Deploy, topic));
        for topic in topics {
            match self.commit_removal(Deletion::Abandoned(&topic), UNCONDITIONAL).await {
                Ok(removal) => released.topics.extend(removal.topics),
                Err(error) => tracing::warn!(%topic, %error, "failed to delete an unused topic"),
            }
        }
        released
    }

    /// What [`delete`](Self::delete) would now delete with a deployment. Changes nothing.
    ///
    /// # Errors
    /// As [`delete`](Self::delete).
    pub fn dependents(&self, name: &DeploymentName) -> Result<Dependents, Error> {
        self.db.require_controller()?;
        let catalog = self.db.views.catalog();
        let removal = cascade::plan(&catalog, self, Deletion::Deployment(name, Ending::Deleted))?;
        let deployments =
            removal.deployments.into_iter().filter(|other| other != name).filter_map(|name| {
                Some(DependentDeployment {
                    world: catalog.deployment(&name)?.world,
                    name: Some(name),
                })
            });
        let topics = removal.topics.into_iter().filter_map(|name| {
            let topic = catalog.topic(&name)?;
            let delayed = self.db.views.schedules().count(topic.id) as u64;
            let records =
                topic.is_local().then(|| self.db.describe(&name, topic).records() + delayed);
            Some(DependentTopic {
                name: Some(name),
                records,
                is_auto_delete: topic.is_auto_delete(),
            })
        });
        Ok(Dependents { deployments: deployments.collect(), topics: topics.collect() })
    }

    /// The existing parts of the HTTP subscription of which a deployment is the binding or the webhook. Empty for any other.
    #[must_use]
    pub fn subscription_parts(&self, name: &DeploymentName) -> Removal {
        let catalog = self.db.views.catalog();
        let settings = catalog.active_version(name).map(|version| &version.settings);
        let part = settings.filter(|settings| {
            settings.subscription().is_some() || settings.sns_subscriber().is_some()
        });
        let mut parts = Removal::default();
        for name in
            part.and_then(DeploymentSpec::owner).into_iter().flat_map(|other| [other, name.clone()])
        {
            parts.topics.extend(cascade::own_topics(&catalog, &name));
            parts.deployments.extend(catalog.deployment(&name).map(|_| name));
        }
        parts
    }

    /// Commits a deletion. The result omits a deployment that it names, whose lock the caller holds. If it can include
    /// deployments, the caller has begun a change, and [finishes](Self::finish_removal) it.
    pub(super) async fn commit_removal(
        &self,
        deletion: Deletion<'_>,
        check: Check<'_>,
    ) -> Result<Removal, Error> {
        self.db.require_controller()?;
        if let Some(why) = self.db.quarantine.everything() {
            return Err(Error::Quarantined(why.to_owned()));
        }
        for _ in 0..CATALOG_TRIES_MAX {
            match Box::pin(self.try_removal(deletion, check)).await {
                Ok(Some(removal)) => return Ok(removal),
                Err(error) if !error.is_end_moved() => return Err(error),
                _ => {}
            }
        }
        Err(rejected("its dependents are being modified concurrently; try again"))
    }

    /// Returns None, and changes nothing, if the deletion has come to include lanes that it has not stopped.
    async fn try_removal(
        &self,
        deletion: Deletion<'_>,
        check: Check<'_>,
    ) -> Result<Option<Removal>, Error> {
        let named = if let Deletion::Deployment(name, _) = deletion { Some(name) } else { None };
        let to_stop = |catalog: &Catalog, removal: &Removal| -> BTreeMap<_, _> {
            let records = removal
                .deployments
                .iter()
                .filter_map(|name| Some((name, catalog.deployment(name)?)));
            records
                .filter(|(name, record)| record.world.has_lanes() || Some(*name) == named)
                .map(|(name, record)| (name.clone(), record.id))
                .collect()
        };
        // Also planned here, so that a rejected request interrupts no lanes.
        let stopped = {
            let catalog = self.db.views.catalog();
            check(&catalog)?;
            to_stop(&catalog, &cascade::plan(&catalog, self, deletion)?)
        };
        // In the order of their names, so that concurrent removals cannot deadlock.
        let mut locks = Vec::new();
        for name in stopped.keys() {
            if Some(name) != named {
                locks.push(self.supervisor.control.lock_begun(name).await);
            }
        }
        let stopping: Vec<_> =
            stopped.keys().map(|name| self.supervisor.stop_lanes(name)).collect();
        join_all(stopping).await;
        let plan = |catalog: &CatalogCopy| {
            let preconditions = check(catalog)?;
            let mut removal = cascade::plan(catalog, self, deletion)?;
            if to_stop(catalog, &removal).iter().any(|(name, id)| stopped.get(name) != Some(id)) {
                return Ok((CatalogChange::default(), None));
            }
            let change = self.removal_change(catalog, &removal, preconditions)?;
            removal.deployments.retain(|name| Some(name) != named);
            Ok((change, Some(removal)))
        };
        let removed = self.db.change_catalog(plan).await;
        for (name, id) in stopped {
            if self.db.views.catalog().deployment(&name).is_some() {
                self.supervisor.activate(&name).await;
            } else {
                self.supervisor.remove(&name);
                self.replays.end_all_of(id).await;
            }
        }
        removed
    }

    fn removal_change(
        &self,
        catalog: &CatalogCopy,
        removal: &Removal,
        preconditions: Vec<Precondition>,
    ) -> Result<CatalogChange, Error> {
        let mut change = CatalogChange {
            class: CommitClass::Housekeeping,
            preconditions,
            ..CatalogChange::default()
        };
        for name in &removal.deployments {
            self.plan_deletion(catalog, name, &mut change)?;
        }
        for name in &removal.topics {
            let topic = catalog.topic(name).ok_or_else(|| Error::UnknownTopic(name.clone()))?;
            change.catalog.push(CatalogRecord::Topic(name.clone(), None));
            change.segments.extend(self.db.starts_of(topic.stored_partitions()));
            if removal.empty.contains(name) && !topic.policy.route_only {
                let is_empty = |partition| Precondition::EndOffset {
                    partition,
                    end: self.db.log.start_offset(partition),
                };
                change.preconditions.extend(topic.local_partitions().map(is_empty));
            }
        }
        let kept = removal.kept.clone().into_iter();
        change.catalog.extend(kept.map(|(name, topic)| CatalogRecord::Topic(name, Some(topic))));
        Ok(change)
    }

    /// Stops supervising the bindings of a committed removal. The caller holds no lock other than that of a queue.
    pub(super) async fn finish_removal(&self, removal: Removal) -> Removal {
        if !removal.topics.is_empty() {
            let topics = removal.topics.iter().join(",");
            let bindings = removal.deployments.iter().join(",");
            tracing::info!(%topics, %bindings, "deleted topics with their bindings");
        }
        for binding in &removal.deployments {
            let _control = self.supervisor.control.lock_begun(binding).await;
            if self.db.views.catalog().deployment(binding).is_none() {
                self.supervisor.remove(binding);
            }
        }
        removal
    }
}
