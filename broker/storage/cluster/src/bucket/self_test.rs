//! Checks that a store provides the guarantees the log relies on: atomic create-if-absent and
//! read-after-write consistency.
//!
//! Some S3-compatible stores accept preconditions but ignore them, which would let two brokers own
//! the same shard.

use std::sync::Arc;

use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _, PutMode, PutOptions, PutPayload};

use super::read;
use crate::Error;

/// The directory under the cluster's prefix that holds the test's objects.
const DIRECTORY: &str = "self-test";
/// Number of clients that race to create the same object.
const RACERS: usize = 8;
/// The number of objects for which the race is run.
const RACES: usize = 4;

/// Whether this object is left over from an interrupted self-test.
pub(crate) fn is_left_over(path: &Path) -> bool {
    path.parts().any(|part| part.as_ref() == DIRECTORY)
}

/// Tests a store with small objects below a prefix, and removes them.
///
/// # Errors
/// [`Error::Unreliable`] if a guarantee is violated, or [`Error::Store`].
pub(crate) async fn run(
    store: &Arc<dyn ObjectStore>,
    prefix: &Path,
    url: &str,
) -> Result<(), Error> {
    tracing::info!(url, "testing the store");
    // Other brokers may be testing concurrently.
    let run_id = getrandom::u64().unwrap_or_default();
    let dir = prefix.clone().join(DIRECTORY).join(format!("{run_id:016x}"));

    let races = (0..RACES)
        .map(|race| check_exclusive_create(store, dir.clone().join(format!("race-{race}"))));
    let mut outcome = Ok(None);
    for result in join_all(races).await {
        if matches!(outcome, Ok(None)) {
            outcome = result;
        }
    }
    if matches!(outcome, Ok(None)) {
        outcome = check_consistency(&**store, &dir).await;
    }

    let objects: Result<Vec<_>, _> = store.list(Some(&dir)).try_collect().await;
    for object in objects.map_err(|error| Error::store(url, error))? {
        // Leftovers are harmless.
        let _ = store.delete(&object.location).await;
    }
    match outcome {
        Ok(None) => Ok(()),
        Ok(Some(what)) => Err(Error::Unreliable { url: url.to_owned(), what: what.to_owned() }),
        Err(error) => Err(Error::store(url, error)),
    }
}

/// Races several clients to create the object at `path`, of which only one may succeed. Returns a
/// description of the violated guarantee, or `None` if the store behaved correctly.
async fn check_exclusive_create(
    store: &Arc<dyn ObjectStore>,
    path: Path,
) -> Result<Option<&'static str>, object_store::Error> {
    let create = |rival: usize| {
        let store = Arc::clone(store);
        let path = path.clone();
        async move {
            let options = PutOptions { mode: PutMode::Create, ..PutOptions::default() };
            store.put_opts(&path, PutPayload::from(format!("rival {rival}")), options).await
        }
    };
    let results = join_all((0..RACERS).map(create)).await;
    let Some(found) = read(&**store, &path).await? else {
        // No client won, so report the first error.
        for result in results {
            result?;
        }
        return Ok(Some("an object that was created cannot be read"));
    };
    let winners = results.iter().enumerate().filter(|(_, result)| result.is_ok());
    let winners: Vec<_> = winners.map(|(rival, _)| format!("rival {rival}")).collect();
    let is_right = winners.iter().all(|winner| winner.as_bytes() == found.as_ref());
    Ok((!is_right).then_some("several clients could create the same object"))
}

/// Writes, reads, lists and deletes one object, and checks that each change is visible at once.
/// Returns a description of the violated guarantee, or `None` if the store behaved correctly.
async fn check_consistency(
    store: &dyn ObjectStore,
    dir: &Path,
) -> Result<Option<&'static str>, object_store::Error> {
    let path = dir.clone().join("object");
    for text in ["first", "second"] {
        store.put(&path, PutPayload::from(text)).await?;
        if read(store, &path).await?.is_none_or(|found| found != text) {
            return Ok(Some("a read returned stale data"));
        }
    }
    let is_listed = async || {
        let listed: Vec<_> = store.list(Some(dir)).try_collect().await?;
        Ok::<_, object_store::Error>(listed.iter().any(|object| object.location == path))
    };
    if !is_listed().await? {
        return Ok(Some("an object was missing from a listing"));
    }
    store.delete(&path).await?;
    Ok(is_listed().await?.then_some("a deleted object was still listed"))
}
