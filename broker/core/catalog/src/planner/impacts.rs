//! Determines the *impacts* of changed settings: the destructive effects that the client must
//! accept, such as deleted or skipped records.
//!
//! Each `assess_*` method compares the settings `before` and `after` a command, and adds the
//! impacts to that command's report. A setting that discards data sooner is an impact even while
//! there is no such data, since records keep arriving.

use std::collections::BTreeSet;
use std::fmt::Display;

use itertools::Itertools as _;
use logmill_model::internal::{ResourceName, TopicRecord};
use logmill_model::{
    DeploymentName, DeploymentSpec, Idempotency, ModuleLimits, OnExpired, StartPosition, TopicName,
    TopicPolicy, Unrouted, WebhookSettings, World, counted,
};
use logmill_wire::Impact;
use logmill_wire::ImpactKind::{
    self, BreaksKeyAffinity, ChangesTime, DeletesRecords, DeletesState, DisablesIdempotency,
    RejectsRecords, RemapsKeys, ReplacesSecret, ReplacesSettings, SkipsRecords,
};

use crate::planner::Planner;
use crate::planner::webhooks::secret_header_names;
use crate::{Catalog, DeploymentMeasure, TopicMeasure};

/// Returns whether the limit `after` is lower than the limit `before`. `None` means no limit.
fn is_lower(after: Option<u64>, before: Option<u64>) -> bool {
    after.unwrap_or(u64::MAX) < before.unwrap_or(u64::MAX)
}

/// Returns the names that are in `before` but not in `after`, separated by commas, or `None` if
/// there are none.
fn removed<T: Display + PartialEq>(
    before: impl IntoIterator<Item = T>,
    after: impl IntoIterator<Item = T>,
) -> Option<String> {
    let kept = Vec::from_iter(after);
    let list = before.into_iter().filter(|name| !kept.contains(name)).join(", ");
    if list.is_empty() { None } else { Some(list) }
}

impl Planner<'_> {
    /// Adds an impact on `resource` to the report of the current command, unless its impacts are
    /// not collected. `text` completes the sentence "this would ...".
    pub(super) fn impact(&mut self, kind: ImpactKind, resource: &impl ToString, text: String) {
        if self.assesses {
            self.report().impacts.push(Impact::new(kind, resource, text));
        }
    }

    /// Reports the impacts of changing a topic's definition.
    pub(super) fn assess_topic(
        &mut self,
        name: &TopicName,
        before: &TopicRecord,
        after: &TopicRecord,
    ) {
        if !self.assesses {
            return;
        }
        self.assess_policy(name, &before.policy, &after.policy);
        self.assess_duplicates(name, before, after);
        if after.partitions > before.partitions {
            self.assess_added_partitions(name);
        }

        if let Some(settings) =
            removed(before.kafka_settings.0.keys(), after.kafka_settings.0.keys())
        {
            self.impact(ReplacesSettings, name, format!("reset {settings} of topic {name}"));
        }
        if let Some(labels) = removed(before.labels.0.keys(), after.labels.0.keys()) {
            self.impact(
                ReplacesSettings,
                name,
                format!("remove {labels} from the labels of topic {name}"),
            );
        }
        if before.exchange.is_some() && before.exchange != after.exchange {
            self.impact(
                ReplacesSettings,
                name,
                format!("replace the settings of exchange {name}, which its clients must declare"),
            );
        }
    }

    /// Reports the impact of adding partitions to a topic, which maps keys to other partitions.
    fn assess_added_partitions(&mut self, name: &TopicName) {
        let keyed = self.keyed_readers(name);
        let shown = |reader: &DeploymentName| {
            if self.principal.sees_deployment(&self.catalog, reader) {
                reader.to_string()
            } else {
                "some that this token cannot access".to_owned()
            }
        };
        let readers = keyed.iter().map(shown).unique().join(", ");

        let text = format!("remap the keys of topic {name} to other partitions");
        if !keyed.is_empty() {
            let text = format!(
                "{text}, although these deployments rely on keyed state or per-key order: {readers}"
            );
            self.impact(BreaksKeyAffinity, name, text);
        } else if self.measure_topic(name, TopicMeasure::Records) > 0 {
            self.impact(RemapsKeys, name, text);
        }
    }

    /// Reports each topic that remembers idempotency keys, and whose [scope](Catalog::key_scope) the
    /// command has changed since the catalog `earlier`: in the topic, or through a module that reads it.
    pub(super) fn assess_key_scopes(&mut self, earlier: &Catalog) {
        if !self.assesses {
            return;
        }
        let mut topics = BTreeSet::new();
        for resource in &self.step.changed {
            match resource {
                ResourceName::Topic(topic) => topics.extend([topic.clone()]),
                ResourceName::Deployment(name) => {
                    let versions = earlier.settings(name).into_iter();
                    let versions = versions.chain(self.catalog.settings(name));
                    topics.extend(versions.flat_map(|settings| settings.on.iter().cloned()));
                }
            }
        }

        for name in topics {
            let Some((before, after)) = earlier.topic(&name).zip(self.catalog.topic(&name)) else {
                continue;
            };
            let scope = self.catalog.key_scope(after);
            let has_window =
                before.policy.dedupe_window_ms.and(after.policy.dedupe_window_ms).is_some();
            if scope != earlier.key_scope(before)
                && (has_window || self.measure_topic(&name, TopicMeasure::WithExplicitKeys) > 0)
            {
                let text = format!(
                    "change the dedupe scope of topic {name} to {scope}, and miss duplicates of its earlier records"
                );
                self.impact(DisablesIdempotency, &name, text);
            }
        }
    }

    /// Reports the other changes of a topic after which a new record would no longer be recognized as the
    /// duplicate of an earlier one.
    fn assess_duplicates(&mut self, name: &TopicName, before: &TopicRecord, after: &TopicRecord) {
        let was_per_key = before.policy.dedupes_per_key();
        let moves_keys = !before.keeps_shards_with(after.partitions)
            && (was_per_key
                || self.measure_topic(name, TopicMeasure::WithExplicitKeys) > 0
                || self.catalog.readers_of(name).any(|(_, reader)| reader.claims_per_key()));
        for (applies, change) in [
            (
                was_per_key && before.webhook.is_some() && before.webhook_key != after.webhook_key,
                "change the webhook key",
            ),
            (moves_keys, "move keys between the shards"),
        ] {
            if applies {
                self.impact(
                    DisablesIdempotency,
                    name,
                    format!("{change} of topic {name}, and miss duplicates of its earlier records"),
                );
            }
        }
    }

    /// Reports the impacts of changing a topic's retention, compaction, TTL or dedupe window.
    fn assess_policy(&mut self, name: &TopicName, before: &TopicPolicy, after: &TopicPolicy) {
        self.assess_retention(name, before, after);
        if after.remove_processed && !before.remove_processed {
            self.impact(
                DeletesRecords,
                name,
                format!("delete the records of topic {name} that all its readers have processed"),
            );
        }
        if after.compact && !before.compact {
            self.impact(
                DeletesRecords,
                name,
                format!("delete all but the latest record of each key in topic {name}"),
            );
        }
        if after.route_only && !before.route_only {
            self.impact(
                DeletesRecords,
                name,
                format!("delete the records of topic {name} and store no new ones"),
            );
        }

        let drops_after = |policy: &TopicPolicy| {
            if policy.on_expired == OnExpired::Drop { policy.ttl_ms } else { None }
        };
        if is_lower(drops_after(after), drops_after(before)) {
            self.impact(
                SkipsRecords,
                name,
                format!("drop the unprocessed records of topic {name} that are older than the ttl"),
            );
        } else if is_lower(after.ttl_ms, before.ttl_ms) {
            self.impact(SkipsRecords, name, format!("dead-letter the unprocessed records of topic {name} that are older than the new ttl"));
        }

        if after.dedupe_window_ms < before.dedupe_window_ms {
            self.impact(
                DisablesIdempotency,
                name,
                format!("shorten the dedupe window of topic {name} and forget its older keys"),
            );
        }
        if before.dedupe_window_ms.is_none()
            && after.dedupe_window_ms.is_some()
            && self.measure_topic(name, TopicMeasure::TransactionalProducers) > 0
        {
            self.impact(
                RejectsRecords,
                name,
                format!(
                    "reject the records that transactional Kafka producers write to topic {name}"
                ),
            );
        }
    }

    /// Reports the impact of lowering a module's state limit below the state that one of its lanes
    /// already has.
    pub(super) fn assess_limits(
        &mut self,
        name: &DeploymentName,
        before: ModuleLimits,
        after: ModuleLimits,
    ) {
        let max = after.max_state_bytes;
        if self.assesses
            && max < before.max_state_bytes
            && let lanes @ 1.. = self.measure_deployment(name, DeploymentMeasure::LanesAbove(max))
        {
            self.impact(RejectsRecords, name, format!("lower the state limit of {name} to {max} bytes and halt a lane that has more ({lanes}) as soon as its state grows"));
        }
    }

    /// Reports the impacts of activating a version with the settings `after`. `before` is the
    /// version that it replaces, or `None` for a new deployment. Call this before the catalog has
    /// the new version as the active one.
    pub(super) fn assess_version(
        &mut self,
        name: &DeploymentName,
        before: Option<&DeploymentSpec>,
        after: &DeploymentSpec,
    ) {
        if !self.assesses {
            return;
        }
        self.assess_start(name, after);
        let Some(before) = before else { return };

        if after.world() == World::Binding {
            // The records that the changed binding misses are never copied, even if it is changed back.
            let changed = self.report().changed.iter().map(|change| &change.setting).join(", ");
            self.impact(
                ReplacesSettings,
                name,
                format!("replace the existing binding {name} and change its settings ({changed})"),
            );
        }
        for source in before.on.iter().filter(|source| !after.on.contains(source)) {
            self.assess_removed_source(name, source);
        }
        self.assess_consumer(name, before, after);
        self.assess_delivery(name, before, after);
        if after.world() == World::Router {
            self.assess_router(name, before, after);
        }
        if let Some((before, after)) = before.webhook().zip(after.webhook()) {
            self.assess_secret_headers(name, before, after);
        }
    }

    /// Reports the state, the unprocessed records and the HTTP calls that the deployment `name`
    /// loses when it stops reading `source`.
    fn assess_removed_source(&mut self, name: &DeploymentName, source: &TopicName) {
        let bytes = self.measure_deployment(name, DeploymentMeasure::StateBytes(source.clone()));
        let lag = self.measure_deployment(name, DeploymentMeasure::Lag(source.clone()));

        let mut text = format!("remove the source {source} from {name}");
        if bytes > 0 {
            text += &format!(" and delete its module state ({bytes} bytes)");
        }
        if lag > 0 {
            text += &format!(" and abandon its unprocessed records ({lag})");
        }
        if bytes + lag > 0 {
            text += ", which a rollback does not undo";
        }
        self.impact(SkipsRecords, source, text);
        self.assess_waiting_calls(name, source);
    }

    /// Reports the outputs that a router loses, and that it starts to reject unrouted records.
    fn assess_router(
        &mut self,
        name: &DeploymentName,
        before: &DeploymentSpec,
        after: &DeploymentSpec,
    ) {
        if let Some(outputs) = removed(before.outputs(), after.outputs()) {
            let text = format!("remove the output {outputs} from router {name}");
            self.impact(SkipsRecords, name, text);
        }
        if after.unrouted() == Some(&Unrouted::Refuse) && before.unrouted() != after.unrouted() {
            let text = format!("reject the produced records that router {name} does not route");
            self.impact(RejectsRecords, name, text);
        }
    }

    /// Reports the secret headers that a webhook loses, or would send to another origin.
    fn assess_secret_headers(
        &mut self,
        name: &DeploymentName,
        before: &WebhookSettings,
        after: &WebhookSettings,
    ) {
        let [had, has] = [before, after].map(|webhook| {
            Vec::from_iter(webhook.secret_headers.iter().map(|header| header.name.as_str()))
        });
        if let Some(headers) = removed(&had, &has) {
            let text = format!("remove secret headers of {name} ({headers})");
            self.impact(ReplacesSecret, name, text);
        }

        let origin = |webhook: &WebhookSettings| {
            crate::egress::url::parse(&webhook.url).ok().map(|url| url.origin())
        };
        if !had.is_empty() && !has.is_empty() && origin(before) != origin(after) {
            let text = format!(
                "send secret headers of {name} ({}) to another scheme, host or port",
                has.join(", ")
            );
            self.impact(ReplacesSecret, name, text);
        }
    }

    /// Reports the records that are lost because a deployment does not start at the earliest
    /// position. A topic that removes processed records removes those that its only reader skips.
    /// The messages of a deleted queue do not count: they were given up with that queue.
    fn assess_start(&mut self, name: &DeploymentName, settings: &DeploymentSpec) {
        let Some(from) = settings.delivery().map(|delivery| delivery.from) else { return };
        if from == StartPosition::Earliest {
            return;
        }

        for topic in &settings.on {
            let removes_skipped = self.catalog.topic(topic).is_some_and(|record| {
                record.policy.remove_processed
                    && record.queue_deleted_ts.map(StartPosition::after) != Some(from)
            });
            if removes_skipped
                && !self.catalog.readers_of(topic).any(|(_, other)| other.world().has_lanes())
                && self.measure_topic(topic, TopicMeasure::Records) > 0
            {
                let text = format!(
                    "remove the records of {topic} before the start position of {name}, since the topic removes processed records and no other deployment reads it"
                );
                self.impact(DeletesRecords, topic, text);
            }
        }
    }

    /// Reports the impacts of changing a consumer's event time, state history or idempotency
    /// settings, and of sources that move its keys to other shards.
    fn assess_consumer(
        &mut self,
        name: &DeploymentName,
        before: &DeploymentSpec,
        after: &DeploymentSpec,
    ) {
        if let Some((from, to)) = before
            .stream()
            .zip(after.stream())
            .map(|(before, after)| (&before.event_time, &after.event_time))
            && from != to
            && self.measure_deployment(name, DeploymentMeasure::StartedClocks) > 0
        {
            self.impact(ChangesTime, name, format!("change the event time of {name} from {from} to {to}, although its watermark never goes back and its timers keep their due times, so that records may be late and timers may fire at once"));
        }

        let widest = |settings| crate::settings::placement::widest_source(&self.catalog, settings);
        if before.claims_per_key()
            && widest(before)
                .zip(widest(after))
                .is_some_and(|(from, to)| !from.keeps_shards_with(to.partitions))
        {
            self.impact(DisablesIdempotency, name, format!("move keys between the shards of {name}, and miss duplicates of its earlier records"));
        }

        let forgotten = after.sources_with_other_keys(before).join(", ");
        if !forgotten.is_empty() && self.measure_deployment(name, DeploymentMeasure::WithClaims) > 0
        {
            self.impact(DisablesIdempotency, name, format!("change whether the sources of {name} share their idempotency keys, and miss duplicates of the earlier records of {forgotten}"));
        }

        let Some((before, after)) = before.consumer().zip(after.consumer()) else { return };
        let history = after.state_history_ms;
        if history != before.state_history_ms
            && self.measure_deployment(name, DeploymentMeasure::WithHistoryBeyond(history)) > 0
        {
            self.impact(DeletesState, name, format!("shorten the state history of {name}, so that older records can no longer be replayed"));
        }

        let deduplicates = before.idempotency != Idempotency::None;
        if deduplicates && after.idempotency != before.idempotency {
            self.impact(
                DisablesIdempotency,
                name,
                format!(
                    "stop skipping the duplicates that {name} detects by the idempotency source {}",
                    before.idempotency
                ),
            );
        }
        if after.idempotency_scope != before.idempotency_scope
            && (deduplicates || self.measure_deployment(name, DeploymentMeasure::WithClaims) > 0)
        {
            self.impact(DisablesIdempotency, name, format!("change the idempotency scope of {name}, and risk duplicates of its earlier records"));
        }
        if after.idempotency_window_ms < before.idempotency_window_ms
            && (deduplicates || self.measure_deployment(name, DeploymentMeasure::WithClaims) > 0)
        {
            self.impact(DisablesIdempotency, name, format!("shorten the idempotency window of {name} and forget its older keys, which a rollback does not undo"));
        }
    }

    /// Reports the impacts of changing where a deployment's failed records go and which records it
    /// selects, and of lowering a queue's TTL, maximum length or lifetime.
    fn assess_delivery(
        &mut self,
        name: &DeploymentName,
        before: &DeploymentSpec,
        after: &DeploymentSpec,
    ) {
        if before.dlq() != after.dlq()
            && let open @ 1.. = self.measure_deployment(name, DeploymentMeasure::DeadLetters)
        {
            self.impact(DeletesRecords, name, format!("leave open dead letters ({open}) in the previous dead-letter topic of {name}, where they cannot be listed or redriven"));
        }
        if after.drops_failed() && !before.drops_failed() {
            self.impact(
                SkipsRecords,
                name,
                format!("drop the failed records of {name} instead of dead-lettering them"),
            );
        }

        if is_lower(after.queue_ttl_ms(), before.queue_ttl_ms()) {
            self.impact(
                SkipsRecords,
                name,
                format!("shorten the TTL of {name}, and expire its older records"),
            );
        }
        let drops_beyond = |settings: &DeploymentSpec| settings.queue()?.drops_beyond();
        if is_lower(drops_beyond(after), drops_beyond(before)) {
            self.impact(
                SkipsRecords,
                name,
                format!("lower the maximum length of {name}, and give up its first records"),
            );
        }

        if !after.selection().selects_all() && after.selection() != before.selection() {
            self.impact(SkipsRecords, name, format!("replace the selection of {name}, and drop the waiting records that the new one does not match, as they become due"));
        }

        let (before, after) = (before.queue_lifetime(), after.queue_lifetime());
        if (after.auto_delete && !before.auto_delete)
            || is_lower(after.expires_ms, before.expires_ms)
        {
            self.impact(SkipsRecords, name, format!("shorten the lifetime of queue {name}, so that it is deleted with its unprocessed records when it is unused"));
        }
    }

    /// Reports the impacts of rolling a deployment back from its `active` settings to those of
    /// version `to`. A rollback restores what its request does not name: earlier sources, and the
    /// URL and the secrets of a webhook.
    pub(super) fn assess_rollback(
        &mut self,
        name: &DeploymentName,
        to: u32,
        active: &DeploymentSpec,
        target: &DeploymentSpec,
    ) {
        for source in target.added_sources(Some(active)).filter(|_| target.world().has_lanes()) {
            if let records @ 1.. = self.measure_topic(source, TopicMeasure::Records) {
                let text = format!(
                    "make {name} read {source} again only from its end, after its {}",
                    counted(records, "record")
                );
                self.impact(SkipsRecords, source, text);
            }
        }

        let Some((active, target)) = active.webhook().zip(target.webhook()) else { return };
        if active.url != target.url {
            self.impact(
                ReplacesSettings,
                name,
                format!("send the requests of {name} to the URL of version {to}"),
            );
        }
        if active.keys != target.keys {
            self.impact(ReplacesSecret, name, format!("sign the requests of {name} with the secret of version {to}, and discard newer secrets"));
        }
        let restored =
            secret_header_names(target, |header| !active.secret_headers.contains(header));
        if !restored.is_empty() {
            self.impact(
                ReplacesSecret,
                name,
                format!(
                    "set secret headers of {name} ({restored}) to their values in version {to}"
                ),
            );
        }
    }
}
