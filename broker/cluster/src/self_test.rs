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

use crate::Error;
use crate::bucket::read;

const DIRECTORY: &str = "self-test";
/// How many try to create the same object.
const RIVALS: usize = 8;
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
    let own = getrandom::u64().unwrap_or_default();
    let dir = prefix.clone().join(DIRECTORY).join(format!("{own:016x}"));
    let races = (0..RACES).map(|race| one_creates(store, dir.clone().join(format!("race-{race}"))));
    let mut broken = join_all(races).await.into_iter().find_map(Result::transpose);
    if broken.is_none() {
        broken = writes_are_seen(&**store, &dir).await.transpose();
    }
    let left: Result<Vec<_>, _> = store.list(Some(&dir)).try_collect().await;
    for object in left.map_err(|error| Error::store(url, error))? {
        // Leftovers are harmless.
        let _ = store.delete(&object.location).await;
    }
    match broken {
        None => Ok(()),
        Some(Ok(what)) => Err(Error::Unreliable { url: url.to_owned(), what: what.to_owned() }),
        Some(Err(error)) => Err(Error::store(url, error)),
    }
}

/// Lets several create one object. Returns what is wrong, if anything is.
async fn one_creates(
    store: &Arc<dyn ObjectStore>,
    path: Path,
) -> Result<Option<&'static str>, object_store::Error> {
    let create = |rival: usize| {
        let (store, path) = (Arc::clone(store), path.clone());
        async move {
            let options = PutOptions { mode: PutMode::Create, ..PutOptions::default() };
            store.put_opts(&path, PutPayload::from(format!("rival {rival}")), options).await
        }
    };
    let answers = join_all((0..RIVALS).map(create)).await;
    let Some(found) = read(&**store, &path).await? else {
        // Nobody was first: the answers say why.
        return answers
            .into_iter()
            .collect::<Result<Vec<_>, _>>()
            .map(|_| Some("an object that was created can't be read"));
    };
    let winners = answers.iter().enumerate().filter(|(_, answer)| answer.is_ok());
    let winners: Vec<_> = winners.map(|(rival, _)| format!("rival {rival}")).collect();
    let is_right = winners.iter().all(|winner| winner.as_bytes() == found.as_ref());
    Ok((!is_right).then_some("several clients could create the same object"))
}

/// Writes, lists and deletes one object. Returns what is wrong, if anything is.
async fn writes_are_seen(
    store: &dyn ObjectStore,
    dir: &Path,
) -> Result<Option<&'static str>, object_store::Error> {
    let path = dir.clone().join("object");
    for text in ["first", "second"] {
        store.put(&path, PutPayload::from(text)).await?;
        if read(store, &path).await?.is_none_or(|found| found != text) {
            return Ok(Some("a read did not return what was written before"));
        }
    }
    let is_listed = async || {
        let listed: Vec<_> = store.list(Some(dir)).try_collect().await?;
        Ok::<_, object_store::Error>(listed.iter().any(|object| object.location == path))
    };
    if !is_listed().await? {
        return Ok(Some("an object was missing in a list"));
    }
    store.delete(&path).await?;
    Ok(is_listed().await?.then_some("a deleted object was in a list"))
}
