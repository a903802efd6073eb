//! The operations that query the state which a module keeps for each key.

use logmill_engine::StateError;
use logmill_model::DeploymentName;
use logmill_wire::ops;

use super::Result;
use crate::context::Context;
use crate::operation::{Cost, Handler};
use crate::permission::Permission;

impl Handler for ops::StateRead {
    const COST: Cost = Cost::Large;

    fn permission(&self) -> Permission<'_> {
        Permission::State(&self.0.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        query(cx, &self.0.name, cx.engine().reports().read_state(&self.0)).await
    }
}

impl Handler for ops::StateWait {
    fn permission(&self) -> Permission<'_> {
        Permission::State(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let Self { name, record, wait_ms } = &self;
        query(cx, name, cx.engine().reports().wait_until_processed(name, record, *wait_ms)).await
    }
}

/// Awaits a query of deployment `name`'s state unless the shard stops, and then authorizes the
/// query again, since the deployment may have moved to other topics in the meantime.
async fn query<T>(
    cx: &Context,
    name: &DeploymentName,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let result = cx.shard.unless_stopping(work).await.map_err(|_| StateError::ShuttingDown)?;
    Permission::State(name).check(cx.principal(), cx.engine())?;
    result
}
