//! The simulation's modules, which are built and compiled once per process.

use std::fs;
use std::sync::LazyLock;

use bytes::Bytes;
use logmill_model::ShardId;
use logmill_service::ops;

use crate::broker::{Broker, Machine};
use crate::operation::Kind;

struct Modules {
    consumer: Bytes,
    router: Bytes,
    stream: Bytes,
    scripted_stream: Bytes,
    payer: Bytes,
}

static MODULES: LazyLock<Modules> = LazyLock::new(|| {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(Box::pin(async {
        let machine = Machine::new();
        let broker = Broker::start(std::slice::from_ref(&machine), None).await.unwrap();
        let compile = async |name| {
            let component = Bytes::from(fs::read(logmill_tests::guest(name).await).unwrap());
            broker.call(ops::ModuleUpload { component: component.clone() }).await.unwrap();
            component
        };
        let consumer = compile("simulated").await;
        let router = compile("simulated-router").await;
        let stream = compile("simulated-stream").await;
        let scripted_stream = compile("stream").await;
        let payer = compile("payer").await;
        broker.shard(ShardId::CONTROLLER).shut_down().await.unwrap();
        Modules { consumer, router, stream, scripted_stream, payer }
    }))
});

/// Builds and compiles the modules. Call it outside of a runtime.
pub(crate) fn prepare() {
    LazyLock::force(&MODULES);
}

pub(crate) fn upload(kind: Kind) -> ops::ModuleUpload {
    let component = if kind == Kind::Router { &MODULES.router } else { &MODULES.consumer };
    ops::ModuleUpload { component: component.clone() }
}

pub(super) fn upload_stream() -> ops::ModuleUpload {
    ops::ModuleUpload { component: MODULES.stream.clone() }
}

/// `tests/guests/stream`.
pub(crate) fn scripted_stream() -> Bytes {
    MODULES.scripted_stream.clone()
}

/// `tests/guests/payer`.
pub(crate) fn payer() -> Bytes {
    MODULES.payer.clone()
}
