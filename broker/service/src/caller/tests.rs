//! Tests the steps around a handler that scans records.

use std::num::NonZeroU64;
use std::sync::Arc;

use logmill_engine::{Engine, Error, Options};
use logmill_log::MemoryStore;
use logmill_model::{Right, Rights, ShardId};
use logmill_wire::{Effect, ErrorCode, Operation, Protocol, ops};
use tempfile::TempDir;
use tokio::sync::watch;

use super::{Caller, Context, Handler};
use crate::{Permission, Phase, Service, Shard, hash_token};

struct Fixture {
    operator: Caller,
    _phase: watch::Sender<Phase>,
    _directory: TempDir,
}

impl Fixture {
    async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let options = Options::new(Arc::new(MemoryStore::default()), directory.path().to_owned());
        let engine = Engine::open(options).await.unwrap();
        let (sender, phase) = watch::channel(Phase::Serving);
        let service = Arc::new(Service::new(16, 64 << 20, phase.clone(), None));
        let shard = Arc::new(Shard::new(engine, phase));
        service.set_shard(ShardId::FIRST, Some(Arc::clone(&shard)));
        service.set_operator_tokens(vec![hash_token("secret")]);
        let peer = service.peer(Protocol::Quic, "127.0.0.1:1".parse().unwrap());
        let operator = peer.authenticate(&shard, None, "secret").await.unwrap();
        Self { operator, _phase: sender, _directory: directory }
    }

    /// Creates a token, and authenticates with it.
    async fn tenant(&self, name: &str, bytes_per_second: Option<NonZeroU64>) -> Caller {
        let mut rights = Rights::new([Right::Consume, Right::Deploy], "*".parse().unwrap());
        rights.quotas.bytes_per_second = bytes_per_second;
        let create = ops::TokenCreate {
            name: name.parse().unwrap(),
            rights,
            ttl_ms: None,
            aws: false,
            replace: false,
            owner: None,
        };
        let token = self.operator.call(create).await.unwrap().token;
        self.operator.peer().authenticate(self.operator.home(), None, &token).await.unwrap()
    }
}

/// A scan during which the caller's token is revoked.
#[derive(Clone)]
struct RevokedScan;

impl Operation for RevokedScan {
    const NAME: &'static str = ops::Timeline::NAME;
    type Response = ();

    fn effect(&self) -> Effect {
        Effect::Read
    }
}

impl Handler for RevokedScan {
    const RETURNS_RECORDS: bool = ops::Timeline::RETURNS_RECORDS;

    fn permission(&self) -> Permission<'_> {
        Permission::Authenticated
    }

    async fn run(self, cx: &Context) -> Result<(), Error> {
        let name = cx.principal().name().parse().unwrap();
        ops::TokenRevoke { name, owner: None }.run(cx).await?;
        Ok(())
    }
}

#[tokio::test]
async fn a_token_that_is_revoked_during_a_scan_gets_no_records() {
    let fixture = Fixture::start().await;
    let tenant = fixture.tenant("tenant", None).await;
    tenant.authorize(RevokedScan::NAME, &RevokedScan.permission()).unwrap();
    assert_eq!(tenant.call(RevokedScan).await.unwrap_err().code, ErrorCode::Unauthenticated);
}
