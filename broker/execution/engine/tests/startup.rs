//! Tests the start of deployments whose module cannot be read.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use bytes::Bytes;
use logmill_engine::{Engine, Options};
use logmill_log::faulty::FaultyStorage;
use logmill_log::{Error, ExpectedState, LogFuture, LogStore, Objects, OnFatal, OpenLog};
use logmill_model::{DeploymentName, DeploymentPatch, DiskUsage, World};
use logmill_wire::{DeployRequest, DeploymentDescription, DeploymentStatus};
use tempfile::TempDir;
use tokio::time::timeout;

use crate::harness::changes::Changes;
use crate::harness::{options, topic};
use crate::rules::STATEFUL;

/// Runs before each read of a module.
type BeforeRead = Arc<dyn Fn() -> Result<(), Error> + Send + Sync>;

/// A log store or its objects.
struct Hooked<T>(T, BeforeRead);

impl<T> std::fmt::Debug for Hooked<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hooked")
    }
}

impl LogStore for Hooked<Arc<dyn LogStore>> {
    fn objects(&self) -> Arc<dyn Objects> {
        Arc::new(Hooked(self.0.objects(), Arc::clone(&self.1)))
    }

    fn open(&self, expected: ExpectedState, on_fatal: OnFatal) -> LogFuture<'_, OpenLog> {
        self.0.open(expected, on_fatal)
    }

    fn free_bytes(&self) -> Option<u64> {
        self.0.free_bytes()
    }

    fn disk_usage(&self, log_bytes: u64) -> LogFuture<'_, DiskUsage> {
        self.0.disk_usage(log_bytes)
    }
}

impl Objects for Hooked<Arc<dyn Objects>> {
    fn put(&self, name: &str, bytes: Bytes) -> LogFuture<'_, ()> {
        self.0.put(name, bytes)
    }

    fn get(&self, name: &str) -> LogFuture<'_, Option<Bytes>> {
        if name.starts_with("modules/")
            && let Err(error) = (self.1)()
        {
            return Box::pin(std::future::ready(Err(error)));
        }
        self.0.get(name)
    }

    fn list(&self, dir: &str) -> LogFuture<'_, Vec<String>> {
        self.0.list(dir)
    }

    fn delete(&self, name: &str) -> LogFuture<'_, ()> {
        self.0.delete(name)
    }
}

/// Deploys the module `m` and the queue `q`, restarts with the hook, and waits until the deployment
/// `name` is no longer compiling.
async fn restart(
    dir: &TempDir,
    name: &str,
    before_read: BeforeRead,
) -> (Engine, DeploymentDescription) {
    let storage = FaultyStorage::new();
    let name: DeploymentName = name.parse().unwrap();
    let first = Options { create_topics: true, ..options(&storage, dir.path()) };
    let first = Engine::open(first).await.unwrap();
    let uploaded = first.components().upload(Bytes::from_static(STATEFUL)).await.unwrap();
    let patch = DeploymentPatch { on: Some(vec![topic()]), ..DeploymentPatch::default() };
    let module = DeployRequest {
        world: Some(World::Consumer),
        patch: patch.clone(),
        ..DeployRequest::new("m".parse().unwrap(), uploaded.digest)
    };
    for request in [module, DeployRequest::queue("q".parse().unwrap(), None, patch)] {
        first.deploy(request).await.unwrap();
    }
    first.shutdown().await.unwrap();

    let options = options(&storage, dir.path());
    let log = Arc::new(Hooked(Arc::clone(&options.log), before_read));
    let engine = Engine::open(Options { log, ..options }).await.unwrap();
    let describe = || engine.reports().describe(&name).unwrap();
    let started = timeout(Duration::from_secs(120), async {
        while describe().state == DeploymentStatus::Compiling {
            tokio::task::yield_now().await;
        }
    });
    started.await.unwrap();
    let description = describe();
    (engine, description)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_of_the_compilation_at_startup_is_reported_and_deployments_start() {
    let dir = tempfile::tempdir().unwrap();
    let has_panicked = AtomicBool::new(false);
    let panic_once: BeforeRead = Arc::new(move || {
        assert!(has_panicked.swap(true, Ordering::Relaxed), "scripted");
        Ok(())
    });
    let (engine, description) = Box::pin(restart(&dir, "m", panic_once)).await;
    assert_eq!(description.state, DeploymentStatus::Running);
    let panics = engine.status().await.panics;
    assert_eq!((panics[0].task.as_str(), panics[0].count), ("activation", 1));
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_module_that_cannot_be_read_fails_its_deployment_without_naming_the_bucket() {
    let dir = tempfile::tempdir().unwrap();
    let deny: BeforeRead = Arc::new(|| {
        let source = Arc::new(io::Error::from(io::ErrorKind::PermissionDenied));
        Err(Error::Io { action: "read", path: "s3://bucket".to_owned(), source })
    });
    let (engine, description) = Box::pin(restart(&dir, "m", deny)).await;
    assert_eq!(description.state, DeploymentStatus::Failed);
    let reason = description.reason.unwrap();
    assert!(reason.contains("permission denied") && !reason.contains("bucket"), "{reason}");
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_does_not_wait_for_the_module_of_another_deployment() {
    let dir = tempfile::tempdir().unwrap();
    let (release, released) = mpsc::sync_channel::<()>(0);
    let released = Mutex::new(released);
    let hold: BeforeRead = Arc::new(move || {
        tokio::task::block_in_place(|| released.lock().unwrap().recv().unwrap_err());
        Ok(())
    });
    let (engine, description) = Box::pin(restart(&dir, "q", hold)).await;
    assert_eq!(description.state, DeploymentStatus::Running);
    drop(release);
    engine.shutdown().await.unwrap();
}
