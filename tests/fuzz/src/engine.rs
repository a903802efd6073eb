//! An engine on an in-memory log, for targets that also run the request that they decode.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use logmill_engine::{Engine, Options};
use logmill_log::MemoryStore;
use logmill_model::TopicPolicy;
use logmill_service::{Caller, Phase, Service, Shard};
use logmill_wire::Protocol;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::watch;

/// Starting an engine takes far longer than a request, so the fuzzer reuses it. A replay doesn't.
const INPUTS_PER_ENGINE: u32 = if cfg!(fuzzing) { 500 } else { 1 };
/// Cancels requests that wait by design, such as long polls.
const TIMEOUT: Duration = Duration::from_millis(if cfg!(fuzzing) { 20 } else { 20_000 });

struct Fixture {
    engine: Engine,
    runtime: Runtime,
    inputs: u32,
    _data: TempDir,
}

impl Fixture {
    fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let data = tempfile::tempdir().unwrap();
        let options = Options::new(Arc::new(MemoryStore::default()), data.path().to_owned());
        let options = Options { allow_anonymous: true, ..options };
        let engine = runtime.block_on(async {
            let engine = Engine::open(options).await.unwrap();
            engine.topics().create(&"t".parse().unwrap(), 2, TopicPolicy::default()).await.unwrap();
            engine
        });
        Self { engine, runtime, inputs: 0, _data: data }
    }
}

/// Runs a request on an engine that started with the topic `t`. Returns false after a timeout.
pub(crate) fn with_engine(request: impl AsyncFnOnce(Caller) -> bool) -> bool {
    static IDLE: Mutex<Option<Fixture>> = Mutex::new(None);
    let idle = IDLE.lock().unwrap().take();
    let mut fixture = idle.unwrap_or_else(Fixture::start);
    let (_phase, phase) = watch::channel(Phase::Serving);
    let service = Arc::new(Service::new(1, 64 << 20, phase.clone(), None));
    let shard = Arc::new(Shard::new(fixture.engine.clone(), phase));
    service.set_shard(shard.id(), Some(Arc::clone(&shard)));
    let peer = service.peer(Protocol::Kafka, ([127, 0, 0, 1], 1).into());
    let request = request(peer.anonymous(&shard).unwrap());
    let accepted = fixture.runtime.block_on(async { tokio::time::timeout(TIMEOUT, request).await });
    fixture.inputs += 1;
    if fixture.inputs == INPUTS_PER_ENGINE {
        fixture.runtime.block_on(fixture.engine.shutdown()).unwrap();
    } else {
        *IDLE.lock().unwrap() = Some(fixture);
    }
    accepted.unwrap_or(false)
}
