//! Extracts the declared idempotency keys of recorded attempts again, since commits do not record
//! them.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::{DeploymentName, DeploymentSpec, EncodedRecord, TopicId};
use logmill_runtime::lanes::key_rule::KeyRule;
use logmill_state::fingerprints::Fingerprint;
use logmill_state::views::catalog::CatalogCopy;

/// How the replayed version, and the versions in its history, find the key of a record.
#[derive(Default)]
pub(super) struct DeclaredKeys {
    /// Has the names of the sources. `None` if there is no history.
    catalog: Option<Arc<CatalogCopy>>,
    replayed: KeyRule,
    /// The versions that claim other keys than the replayed one, by number.
    others: BTreeMap<u32, KeyRule>,
}

impl DeclaredKeys {
    /// Compares the `replayed` settings with those of the stored versions of the deployment `name`.
    pub(super) fn new(
        catalog: Arc<CatalogCopy>,
        name: &DeploymentName,
        replayed: &DeploymentSpec,
    ) -> Self {
        let rule_of = |spec: &DeploymentSpec| {
            spec.consumer().map(|consumer| KeyRule::new(consumer, &spec.on)).unwrap_or_default()
        };
        let is_different = |other: &DeploymentSpec| {
            let differs = replayed.consumer().zip(other.consumer()).is_some_and(|(own, other)| {
                own.idempotency != other.idempotency
                    || own.idempotency_scope != other.idempotency_scope
            });
            differs || replayed.sources_with_other_keys(other).next().is_some()
        };
        let others = catalog
            .stored_versions(name)
            .filter(|(_, version)| is_different(&version.settings))
            .map(|(number, version)| (number, rule_of(&version.settings)))
            .collect();
        Self { catalog: Some(catalog), replayed: rule_of(replayed), others }
    }

    /// Whether the replayed version declares keys at all.
    pub(super) fn are_declared(&self) -> bool {
        self.replayed.declares_keys()
    }

    /// Whether the results that this version has recorded apply to the replayed version's keys.
    pub(super) fn is_comparable(&self, version: u32) -> bool {
        !self.others.contains_key(&version)
    }

    /// Returns the key that the replayed version claims for a record of the topic `source`.
    pub(super) fn replayed(&self, source: TopicId, record: &EncodedRecord) -> Option<Fingerprint> {
        self.extract(&self.replayed, source, record)
    }

    /// Returns the key that a stored `version` has claimed for a record of the topic `source`.
    pub(super) fn recorded(
        &self,
        version: u32,
        source: TopicId,
        record: &EncodedRecord,
    ) -> Option<Fingerprint> {
        self.extract(self.others.get(&version).unwrap_or(&self.replayed), source, record)
    }

    fn extract(
        &self,
        rule: &KeyRule,
        source: TopicId,
        record: &EncodedRecord,
    ) -> Option<Fingerprint> {
        let source = self.catalog.as_ref()?.topic_name(source)?;
        Some(Fingerprint::from_key(&rule.claimed_key(source, record)?))
    }
}
