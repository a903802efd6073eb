//! Tests which modules are kept, and for how long.

use logmill_log::MemoryObjects;
use logmill_state::testing::wait;

use super::*;
use crate::limits::COMPILED_KEPT;

/// A stored build of `tests/guests/scripted`.
const COMPONENT: &[u8] = include_bytes!("../../../../../tests/golden/modules/scripted-1.0.0.wasm");

async fn open(objects: &MemoryObjects) -> Modules {
    let runtime = Runtime::new(logmill_wasm::Settings::default()).unwrap();
    Modules::open(Arc::new(objects.clone()), runtime, &HashSet::new()).await.unwrap()
}

async fn stored(objects: &MemoryObjects) -> Vec<ModuleDigest> {
    let mut stored = list(objects).await.unwrap();
    stored.sort();
    stored
}

#[test]
fn an_unused_module_is_removed_unless_it_was_just_uploaded() {
    let objects = MemoryObjects::default();
    let now = Instant::now();
    let [old, new] = [ModuleDigest([1; 32]), ModuleDigest([2; 32])];
    wait(async {
        let modules = open(&objects).await;
        for digest in [old, new] {
            modules.keep(digest, Bytes::from_static(b"component")).await.unwrap();
        }
        modules.mark_deployed(old).await;
        modules.remove_unused(&HashSet::from([old]), now).await.unwrap();
        assert_eq!(stored(&objects).await, [old, new], "the new one was only just uploaded");
        modules.remove_unused(&HashSet::new(), now).await.unwrap();
        assert_eq!(stored(&objects).await, [new]);

        // The restart may have interrupted its deployment.
        let modules = open(&objects).await;
        modules.remove_unused(&HashSet::new(), now).await.unwrap();
        assert_eq!(stored(&objects).await, [new]);
        modules.remove_unused(&HashSet::new(), Instant::now() + FOUND_KEPT).await.unwrap();
        assert_eq!(stored(&objects).await, []);
    });
}

#[test]
fn compiled_code_is_limited_and_dropped_when_unused_for_a_while() {
    let modules = Arc::new(wait(open(&MemoryObjects::default())));
    let deployed = wait(modules.upload(Bytes::from_static(COMPONENT))).unwrap();
    let digest = deployed.description().digest;
    let fits = |count, bytes_max| check_room((0..count).map(|_| &deployed), bytes_max).is_ok();
    assert!(fits(1, deployed.code_bytes()) && !fits(1, deployed.code_bytes() - 1));
    assert!(fits(100, 2 * deployed.code_bytes()), "code that modules share counts once");
    assert!(fits(LOADED_MODULES_MAX, 1 << 40) && !fits(LOADED_MODULES_MAX + 1, 1 << 40));
    modules.forget_unused(Instant::now() + COMPILED_KEPT);
    assert!(modules.compiled(digest).is_some(), "a deployment uses it");
    drop(deployed);
    modules.forget_unused(Instant::now());
    assert!(modules.compiled(digest).is_some(), "a deploy may follow");
    modules.forget_unused(Instant::now() + COMPILED_KEPT);
    assert!(modules.compiled(digest).is_none());
}

#[tokio::test]
async fn a_sweep_during_an_upload_leaves_its_code() {
    let dir = tempfile::tempdir().unwrap();
    let settings = logmill_wasm::Settings { cache: Some(dir.path().into()), ..Default::default() };
    let (runtime, none) = (Runtime::new(settings).unwrap(), HashSet::new());
    let objects = Arc::new(MemoryObjects::default());
    let modules = Arc::new(Modules::open(objects, runtime.clone(), &none).await.unwrap());
    let sweeps = async { while modules.remove_unused(&none, Instant::now()).await.is_ok() {} };
    let module = tokio::select! {
        module = modules.upload(Bytes::from_static(COMPONENT)) => module.unwrap(),
        () = sweeps => panic!("a sweep has failed"),
    };
    assert!(runtime.is_cached(module.description().digest));
}

#[tokio::test]
async fn only_a_stored_module_may_use_a_proposal_that_no_sdk_needs() {
    // The component gets one more core module, `(module (memory 0) (memory 0))`.
    let two_memories = b"\x01\x0f\0asm\x01\0\0\0\x05\x05\x02\0\0\0\0";
    let bytes = Bytes::from([COMPONENT, two_memories].concat());
    let digest = digest_of_bytes(&bytes);
    let objects = MemoryObjects::default();
    let modules = Arc::new(open(&objects).await);
    let error = modules.upload(bytes.clone()).await.unwrap_err().to_string();
    assert!(error.contains("proposal multiple memories"), "{error}");
    assert_eq!(stored(&objects).await, []);
    assert!(modules.undeployed.lock().await.is_empty());

    objects.put(&path(digest), bytes.clone()).await.unwrap();
    modules.get(digest).await.unwrap();
    Arc::new(open(&objects).await).upload(bytes).await.unwrap();
}
