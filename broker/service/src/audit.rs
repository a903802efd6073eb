//! Writes the audit log, an internal topic of each shard that records administrative changes and
//! denied requests.
//!
//! A change is logged twice: before it runs, and with its result. The first record precedes the
//! change in the same log, so **no crash leaves a change without an entry**. If the log rejects a
//! record, the entry goes to the broker's diagnostic log instead and the change proceeds: an
//! operator must be able to free a full disk.
//!
//! An entry's *detail* lists the parameters of its operation as `key=value`.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use logmill_engine::{AuditRecord, Removal};
use logmill_model::{CommitClass, DeploymentName, TopicName};
use logmill_wire::{AuditEntry, ErrorCode};

use crate::peer::Peer;
use crate::service::Service;
use crate::shard::Shard;
use crate::{Result, metrics};

/// The maximum size of an entry's detail. A longer one is truncated.
const DETAIL_BYTES_MAX: usize = 1024;
/// The maximum size of one list of names in a detail. This leaves room for two lists, and for the
/// parameters.
const NAMES_BYTES_MAX: usize = 400;

/// An entry of the audit log that is being written.
pub(crate) struct Audit {
    service: Arc<Service>,
    shard: Arc<Shard>,
    /// A random ID that both records of the entry carry, so that the second replaces the first.
    id: u64,
    entry: AuditEntry,
}

impl Audit {
    pub(crate) fn new(
        peer: &Peer,
        shard: &Arc<Shard>,
        principal: &str,
        operation: &str,
        resource: String,
    ) -> Self {
        let entry = AuditEntry {
            ts: shard.now(),
            principal: principal.to_owned(),
            protocol: peer.protocol,
            address: peer.address.to_string(),
            operation: operation.to_owned(),
            resource,
            detail: String::new(),
            result: ErrorCode::Unknown.name().to_owned(),
            suppressed: None,
        };
        Self {
            service: Arc::clone(&peer.service),
            shard: Arc::clone(shard),
            id: RandomState::new().hash_one(entry.ts),
            entry,
        }
    }

    /// Logs the entry as a denial with this code, in the background, unless the rate limit on
    /// denials omits it.
    pub(crate) fn deny(mut self, code: ErrorCode) {
        let Some(omitted) = self.service.denials.admit(&self.entry) else { return };
        self.entry.suppressed = (omitted > 0).then_some(omitted);
        self.entry.result = code.name().to_owned();
        // Denials must not use the disk reserve.
        logmill_task::spawn_expendable("audit of a denial", async move {
            self.write(Some(&self.entry), CommitClass::Produce).await
        });
    }

    /// Adds parameters at the start of the detail, whose end may be truncated.
    pub(crate) fn prepend_detail(&mut self, parameters: &str) {
        let detail = format!("{parameters} {}", self.entry.detail);
        self.entry.detail =
            detail[..detail.floor_char_boundary(DETAIL_BYTES_MAX)].trim().to_owned();
    }

    /// Writes the entry's first record, whose result is unknown. When this returns, the record
    /// precedes the change in the log, but is not yet durable.
    pub(crate) async fn begin(&self) -> Result<()> {
        let record = AuditRecord { id: self.id, entry: Some(self.entry.clone()) };
        drop(self.shard.engine.audit().append(&record, CommitClass::Housekeeping).await?);
        Ok(())
    }

    /// Writes the entry's second record, with the change's error code or `None` for success, and
    /// waits until it is durable. A request that was only redirected to another shard withdraws its
    /// entry.
    pub(crate) async fn finish(mut self, error: Option<ErrorCode>) {
        self.entry.result = error.map_or("ok", ErrorCode::name).to_owned();
        let entry = if error == Some(ErrorCode::OtherShard) { None } else { Some(&self.entry) };
        self.write(entry, CommitClass::Housekeeping).await;
    }

    /// Appends a record and waits until it is durable. `None` withdraws the entry. A failure is
    /// only logged.
    async fn write(&self, entry: Option<&AuditEntry>, class: CommitClass) {
        let record = AuditRecord { id: self.id, entry: entry.cloned() };
        let writing = async { self.shard.engine.audit().append(&record, class).await?.await };
        if let Err(error) = writing.await {
            tracing::warn!(%error, ?entry, "failed to write to the audit log");
        }
    }
}

/// Formats the topics and deployments that were deleted along with a resource, for an entry's
/// detail. Returns an empty string if there are none.
pub(crate) fn removal_detail(removal: &Removal) -> String {
    let topics = list_names("topics", removal.topics.iter().map(TopicName::as_str));
    let deployments =
        list_names("deployments", removal.deployments.iter().map(DeploymentName::as_str));
    topics.into_iter().chain(deployments).collect::<Vec<_>>().join(" ")
}

/// Formats `key=["a","b"]` with the first names that fit in [`NAMES_BYTES_MAX`], followed by the
/// number of the others. Returns `None` if there are no names.
fn list_names<'a>(key: &str, names: impl ExactSizeIterator<Item = &'a str>) -> Option<String> {
    let count = names.len();
    let mut bytes = 0;
    let listed = names.take_while(|name| {
        bytes += name.len() + r#""","#.len();
        bytes <= NAMES_BYTES_MAX
    });
    let listed: Vec<&str> = listed.collect();
    let list = serde_json::json!(listed);

    match count - listed.len() {
        0 if count == 0 => None,
        0 => Some(format!("{key}={list}")),
        more => Some(format!("{key}={list} more_{key}={more}")),
    }
}

/// Counts and audits a failed authentication. `principal` names the token whose secret the client
/// has. `resource` names what the client only claims to have the secret of, if anything.
pub(crate) fn deny_authentication(
    peer: &Peer,
    shard: &Arc<Shard>,
    principal: &str,
    resource: Option<String>,
) {
    const OPERATION: &str = "authenticate";
    metrics::request(OPERATION, peer.protocol, ErrorCode::Unauthenticated.name());
    let resource = resource.unwrap_or_else(|| "the broker".to_owned());
    Audit::new(peer, shard, principal, OPERATION, resource).deny(ErrorCode::Unauthenticated);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_lists_the_names_that_fit_and_counts_the_others() {
        let mut removal = Removal::default();
        assert_eq!(removal_detail(&removal), "");
        removal.topics.insert("t".parse().unwrap());
        removal.deployments.insert("b".parse().unwrap());
        assert_eq!(removal_detail(&removal), r#"topics=["t"] deployments=["b"]"#);

        let names = || (0..1000).map(|number| format!("n{number:06}"));
        removal.topics = names().map(|name| name.parse().unwrap()).collect();
        removal.deployments = names().map(|name| name.parse().unwrap()).collect();
        let detail = removal_detail(&removal);
        assert!(
            detail.contains(r#""n000039"] more_topics=960 deployments=["n000000","#),
            "{detail}"
        );
        assert!(detail.ends_with("] more_deployments=960"), "{detail}");
        assert!(detail.len() + 100 < DETAIL_BYTES_MAX, "{detail}");
    }
}
