//! The operations that erase record keys, and that remove deleted data from storage.
//!
//! **The audit log never gets an erased key**, or anything that is derived from one.

use logmill_model::Right;
use logmill_wire::ops;
use serde_json::json;

use super::{Result, confirmed_parameter, parameters};
use crate::context::Context;
use crate::operation::{Cost, Handler, Scope};
use crate::permission::Permission;

impl Handler for ops::ErasureStart {
    const SCOPE: Scope = Scope::Controller;
    const COST: Cost = Cost::Large;

    /// The engine authorizes the topics that the request's patterns resolve to.
    fn permission(&self) -> Permission<'_> {
        Permission::AnyTopic(Right::Admin)
    }

    fn detail(&self) -> String {
        let Self(request) = self;
        parameters([json!({
            "confirmed": confirmed_parameter(&request.mode),
            "drop_unprocessed": request.drop_unprocessed.then_some(true),
            "keys": request.keys.len(),
            "topics": request.topics,
        })])
    }

    fn resolved_detail(report: &Self::Response) -> Option<String> {
        let id = report.erasure.as_ref()?.id;
        let incomplete = if report.is_complete() { "" } else { " incomplete=true" };
        Some(format!("erasure={id}{incomplete}"))
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        Box::pin(cx.engine().erasures().start(cx.principal(), self.0)).await
    }
}

impl Handler for ops::ErasureLs {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::AnyTopic(Right::Admin)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        Box::pin(cx.engine().erasures().list(cx.principal(), self.id)).await
    }
}

impl Handler for ops::Clean {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Administrator
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        Box::pin(cx.engine().erasures().clean(&self.passes)).await
    }
}
