//! Keeps proxies and table copies up to date with the topics of other shards, and removes unused proxies.
//! Links alternates to the exchanges that appear in other shards.

use std::time::Duration;

use logmill_log::Contents;
use logmill_model::CommitClass;
use logmill_model::internal::{Moving, TopicRecord};
use logmill_model::{DesiredState, TopicName};
use logmill_state::database::CatalogChange;
use logmill_state::views::catalog::{Catalog, CatalogCopy};
use tokio::time::{Instant, sleep};

use super::Shards;
use crate::Error;
use crate::limits::{FORWARD_UPDATE_EVERY, PROXY_KEPT_MS, TABLE_CHECK};

/// How often a request checks whether the queues of a proxy are empty.
const DRAIN_CHECK: Duration = Duration::from_millis(50);

/// A proxy with the partitions and shards that its topic has now.
fn updated(name: &TopicName, proxy: &TopicRecord, contents: &Contents) -> Option<TopicRecord> {
    let mut found = contents
        .iter()
        .filter_map(|(shard, published)| Some((*shard, published.topics.get(name)?)));
    let (shard, topic) =
        found.find(|(_, topic)| !matches!(topic.moving, Some(Moving::Sealed(_))))?;
    let now = topic.to_proxy(shard);
    // These contents may be older than the lookup that the proxy stems from.
    (topic.created_ts > proxy.created_ts || now.identity == proxy.identity).then_some(now)
}

fn is_in_any_version(catalog: &Catalog, topic: &TopicName) -> bool {
    let mut versions = catalog.deployments().flat_map(|(name, _)| catalog.stored_versions(name));
    versions.any(|(_, version)| version.settings.topics().any(|used| used == topic))
}

impl Shards {
    /// Maintains the proxies and the table copies.
    pub(crate) async fn maintain_proxies(self) {
        let proxies = async {
            loop {
                sleep(FORWARD_UPDATE_EVERY).await;
                if let Err(error) = self.update_proxies().await {
                    tracing::warn!(%error, "failed to update the proxies of other shards' topics; will retry");
                }
            }
        };
        let tables = async {
            loop {
                sleep(TABLE_CHECK).await;
                self.update_tables().await;
            }
        };
        let alternates = async {
            loop {
                sleep(FORWARD_UPDATE_EVERY).await;
                self.link_alternates().await;
            }
        };
        if self.db.directory.cluster.is_some() {
            tokio::join!(proxies, tables, alternates);
        }
    }

    async fn link_alternates(&self) {
        let table = self.topics.supervisor.rules.table();
        for (name, exchange) in &table.unlinked {
            let linked = Box::pin(self.deployments.link_exchange(&table.catalog, name, exchange));
            if let Err(error) = linked.await {
                tracing::warn!(deployment = %name, %error, "failed to link an alternate exchange in another shard; will retry");
            }
        }
    }

    async fn update_proxies(&self) -> Result<(), Error> {
        let contents = self.db.directory.contents();
        let plan = |catalog: &CatalogCopy| {
            let mut change =
                CatalogChange { class: CommitClass::Housekeeping, ..CatalogChange::default() };
            for (name, proxy) in catalog.proxies() {
                let is_new = proxy.created_ts.ms_until(self.db.now()) < PROXY_KEPT_MS;
                let is_needed = catalog.topic(name).is_none()
                    && (is_new
                        || is_in_any_version(catalog, name)
                        || self.deployments.replays.writes_to(name));
                if (is_needed || !self.db.remove_drained_proxy(name, proxy, &mut change))
                    && let Some(wanted) = updated(name, proxy, &contents)
                {
                    self.db.set_proxy(catalog, name, &wanted, &mut change);
                }
            }
            Ok((change, ()))
        };
        match plan(&self.db.views.catalog())?.0.is_empty() {
            true => Ok(()),
            false => self.db.change_catalog(plan).await,
        }
    }

    /// Copies new rows also for lanes that have no records, so that retention does not overtake them.
    async fn update_tables(&self) {
        let catalog = self.db.views.catalog();
        let running =
            catalog.deployments().filter(|(_, record)| record.state == DesiredState::Running);
        for version in
            running.filter_map(|(name, _)| catalog.active_version(name)).collect::<Vec<_>>()
        {
            if let Err(error) = self.db.update_table_copies(version.settings.tables()).await {
                // A lane that needs the rows reports this.
                tracing::debug!(%error, "failed to copy the rows of a table");
            }
        }
    }

    /// Whether this shard depends on a topic of another. Waits a moment for its last records to be forwarded.
    pub(super) async fn uses(&self, name: &TopicName) -> bool {
        if self.db.is_announced(name) {
            return true;
        }
        let catalog = self.db.views.catalog();
        // The controller shard knows the spread deployments, but not those that run only here.
        if catalog.topic(name).is_some_and(|topic| topic.is_replica())
            && catalog.users_of(name).into_iter().any(|user| !catalog.is_replica(user))
        {
            return true;
        }
        let Some(proxy) = catalog.proxies().get(name) else { return false };
        let has_delayed = self.db.views.schedules().count(proxy.id) > 0;
        if has_delayed
            || !catalog.users_of(name).is_empty()
            || self.deployments.replays.writes_to(name)
        {
            return true;
        }
        let deadline = Instant::now() + 3 * FORWARD_UPDATE_EVERY;
        while proxy.partition_ids().any(|queue| !self.db.log.ends(queue).is_empty()) {
            if Instant::now() >= deadline {
                return true;
            }
            sleep(DRAIN_CHECK).await;
        }
        false
    }
}
