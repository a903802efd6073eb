//! Errors from opening or joining a cluster.

use crate::connection::Provider;

/// A cluster storage error. Messages include the location and a remedy.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The store URL is invalid.
    #[error("invalid store {url}: {what}")]
    Url { url: String, what: String },
    /// The store URL has parts that would be ignored. It is not quoted, since they may be credentials.
    #[error(
        "the URL of a store has only a bucket and a prefix, and no password, port, ? or #; set the endpoint and the credentials in the environment"
    )]
    UrlWithSettings,
    /// A request to the store failed or timed out.
    #[error("cannot use {url}: {}{}", reasons(.cause), advice(.url, .cause))]
    Store { url: String, cause: Box<object_store::Error> },
    /// The prefix contains unrelated or unsupported data.
    #[error(
        "{url} is not a valid cluster location: {what}; use an empty prefix or this cluster's prefix"
    )]
    Foreign { url: String, what: String },
    /// The bucket or the data directory has a storage format that this version does not support.
    #[error("cannot use {place}: {mismatch}")]
    Format { place: String, mismatch: logmill_log::FormatMismatch },
    /// The bucket has an earlier format, and the operator has not agreed to upgrade it.
    #[error("cannot use {url}: {required}")]
    UpgradeRequired { url: String, required: logmill_log::UpgradeRequired },
    /// A live broker of the cluster has a release that cannot be mixed with this one.
    #[error(
        "the broker at {address} runs {found}, and this one {own}; only patch releases can be mixed, so stop all other brokers first"
    )]
    OtherRelease { address: String, found: String, own: String },
    /// The data directory is unusable.
    #[error("cannot use the data directory {path}: {cause}")]
    Data { path: String, cause: std::io::Error },
    /// Another process has locked the data directory.
    #[error("another broker is using {path}; stop it, or choose another data directory")]
    Locked { path: String },
    /// The data directory contains the log of a standalone broker, which a cluster's broker would
    /// ignore.
    #[error(
        "{path} contains a standalone broker's log; use an empty data directory, and --restore-from with a backup to move records into the store"
    )]
    OwnLog { path: String },
    /// The data directory belongs to another cluster.
    #[error(
        "{path} belongs to a broker of cluster {known}, but {url} has cluster {found}; check --store, or use an empty data directory"
    )]
    OtherCluster { path: String, url: String, known: String, found: String },
    /// The cluster was created with another shard count.
    #[error(
        "the cluster in {url} has a shard count of {found}, which cannot be changed to {asked}; use an empty prefix, or run `logmill serve --shards {found}`"
    )]
    ShardCount { url: String, found: u16, asked: u16 },
    /// Copying a log into the store failed.
    #[error("cannot restore {path}: {cause}")]
    Restore { path: String, cause: String },
    /// The store has only a part of a cluster's backup, because a restore is running or was
    /// interrupted.
    #[error(
        "the restore of a cluster into {url} is running or was interrupted; wait for it, run `logmill serve --restore-from DIR` with the same backup again, or use an empty prefix"
    )]
    PartlyRestored { url: String },
    /// The store already has a log, but a backup can only be restored into an empty location.
    #[error("{url} already contains a cluster's log; use an empty bucket or another prefix")]
    HasLog { url: String },
    /// The store has a log that does not stem from the backup that should be restored.
    #[error(
        "cannot restore {path}: {url} already contains a cluster's log that was not restored from it, perhaps because another broker started first; stop all brokers and restore into an empty prefix, or omit --restore-from to serve the existing log"
    )]
    OtherLog { url: String, path: String },
    /// The store failed the self-test of its conditional writes and its consistency.
    #[error(
        "{url} cannot hold a log: {what}; use a store that supports conditional writes (If-None-Match)"
    )]
    Unreliable { url: String, what: String },
}

impl Error {
    /// Whether the store could not be reached at all, so that a retry may succeed.
    pub(crate) fn is_temporary(&self) -> bool {
        matches!(self, Self::Store { cause, .. } if reasons(cause).contains("error sending request"))
    }

    pub(crate) fn store(url: &str, cause: object_store::Error) -> Self {
        Self::Store { url: url.to_owned(), cause: Box::new(cause) }
    }
}

/// Formats an error with its source chain, omitting duplicates.
pub(crate) fn reasons(error: &object_store::Error) -> String {
    let mut text = error.to_string();
    let mut next = std::error::Error::source(error);
    while let Some(cause) = next {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        next = cause.source();
    }
    text
}

/// Returns a suggestion to append to the message of a store error, or an empty string if there is
/// none.
fn advice(url: &str, cause: &object_store::Error) -> String {
    use object_store::Error as E;
    let Some(provider) = Provider::of_url(url) else { return String::new() };
    match cause {
        E::Unauthenticated { .. } | E::PermissionDenied { .. } => {
            let variables = provider.credential_variables();
            format!("; check the credentials ({variables}) and their permissions")
        }
        _ if reasons(cause).contains("NoSuchBucket") => "; create the bucket first".to_owned(),
        _ if reasons(cause).contains("error sending request") => {
            let variable = provider.endpoint_variable();
            format!("; check the network, and {variable} for a self-hosted store")
        }
        _ => String::new(),
    }
}
