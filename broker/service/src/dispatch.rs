//! The path of every operation: route, authorize, run, audit, confirm ownership and count.
//!
//! A *shard* is a log with one owning broker, and a *local* shard is one that this broker owns. A
//! shard that does not have an operation's resource fails with a *redirect*, which names the right
//! shard. A *spread* resource has a part in each of several shards. The *controller* shard commits
//! all definitions. A *control* operation is one of the native protocol, which can be sent to
//! another broker. An operation's *subject* is the topic or deployment that it is about.

pub(crate) mod erased;

use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use logmill_engine::StateError;
use logmill_model::Right;
use logmill_model::internal::ResourceName;
use logmill_wire::{Effect, ErrorCode, Fault, Request, Response};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

use crate::audit::Audit;
use crate::caller::Caller;
use crate::context::Context;
use crate::forwarding::calls::Forwarder;
use crate::forwarding::requests::{ForwardedRequest, mismatch};
use crate::operation::{Cost, Handler, Scope, Work};
use crate::permission::Permission;
use crate::spread::Parts;
use crate::{Result, limits};
use erased::{AnyResponse, Properties, downcast};

impl Caller {
    /// Runs an operation in the shard that has its resource. If another broker owns that shard, a
    /// control operation is forwarded to it, unless the caller is [restricted](Self::pinned) to one
    /// shard.
    ///
    /// # Errors
    /// Unauthenticated; forbidden; other shard, a redirect that was not followed; not owner, if the
    /// shard's owner cannot be reached; unknown, if the operation may or may not have run; or the
    /// operation's own errors.
    pub async fn call<O: Handler>(&self, operation: O) -> Result<O::Response> {
        route(self, Box::new(operation)).await.map(downcast)
    }

    /// Like [`call`](Self::call), for a control request whose type is known only at run time.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub fn dispatch(&self, request: Request) -> Work<Response> {
        let caller = self.clone();
        let (operation, to_response) = erased::from_request(request);
        Box::pin(async move { route(&caller, operation).await.map(to_response) })
    }
}

/// Runs an operation wherever its resource is: in all shards of a spread resource, in a local
/// shard, or in the shard to which the local ones redirect it.
fn route(
    caller: &Caller,
    operation: Box<dyn erased::Operation>,
) -> BoxFuture<'_, Result<AnyResponse>> {
    Box::pin(async move {
        let identity = caller.identity();
        let Properties { name, from_response, .. } = operation.properties();
        if let Some(coordinated) = Parts::coordinate(caller, &*operation) {
            return from_response(coordinated.await?).ok_or_else(mismatch);
        }
        if let Err(fault) = wait_for_quota(caller, &*operation).await {
            return identity.count(name, Err(fault));
        }

        let mut redirects = Vec::new();
        for shard in caller.local_shards() {
            match Context::new(caller.clone(), shard).start(operation.clone_box()).await {
                Err(fault) if fault.code == ErrorCode::OtherShard => redirects.push(fault),
                result => return identity.count(name, result),
            }
        }

        if !caller.is_pinned()
            && let Some(request) = operation.to_request()
        {
            // The shard's owner counts the request.
            let response = forward(caller.clone(), request, redirects).await?;
            return from_response(response).ok_or_else(mismatch);
        }
        identity.count(name, Err(redirects.pop().unwrap_or_else(Fault::shutting_down)))
    })
}

/// Waits until the token's quota allows an operation that stores or returns records, and charges
/// the bytes that it stores.
///
/// This comes before the operation starts, since a disconnect cannot cancel an audited operation,
/// and a slow one holds one of the permits that all clients share.
async fn wait_for_quota(caller: &Caller, operation: &dyn erased::Operation) -> Result<()> {
    let meter = caller.identity().meter();
    let Some(throttle) = meter.throttle() else { return Ok(()) };
    if let Some(bytes) = operation.stored_bytes() {
        Context::in_any_shard(caller).ready_to_write().await?;
        throttle.produce.charge(bytes);
    }
    if operation.properties().returns_records {
        Context::in_any_shard(caller).interruptible(meter.ready_to_read()).await?;
    }
    Ok(())
}

/// Sends a request to the shard that the `redirects` of the local shards name.
fn forward(caller: Caller, request: Request, redirects: Vec<Fault>) -> Work<Response> {
    let call = ForwardedRequest::operation(request);
    Box::pin(async move { Forwarder::new(&caller).follow(&call, redirects).await })
}

impl Context {
    /// Authorizes an operation, and returns the future that runs it in this shard. An administrative
    /// change is audited, and a slow operation runs on a low-priority thread.
    fn start(mut self, operation: Box<dyn erased::Operation>) -> Work<AnyResponse> {
        let Properties { name, scope, cost, returns_records, resolved_detail, .. } =
            operation.properties();
        let permission = operation.permission();
        let effect = operation.effect();
        if let Err(fault) = self.identity().authorize(&self.shard, name, effect, &permission) {
            return Box::pin(std::future::ready(Err(fault)));
        }

        let resource = permission.to_string();
        // A standalone broker has no other shard to redirect to, or to wait for.
        let subject = if self.service().is_clustered() { permission.subject() } else { None };
        let is_audited = effect == Effect::Admin;
        let has_resource = !matches!(permission, Permission::Authenticated);
        let is_throttled =
            !is_audited && matches!(permission, Permission::Topic(Right::Produce, _));

        let mut audit = None;
        if is_audited {
            let entry = self.identity().audit(&self.shard, name, resource.clone());
            audit = Some((entry, operation.detail()));
            self.removed = Some(Arc::default());
        }
        let removed = self.removed.clone();
        let slow_requests = Arc::clone(&self.service().slow_requests);

        let work: Work<AnyResponse> = Box::pin(async move {
            self.check_scope(scope, subject.as_ref())?;
            if is_throttled {
                self.ready_to_write().await?;
            }

            let mut result = self.run_confirmed(operation, subject).await;
            if returns_records {
                // The token may have been revoked while the records were read.
                result = self.identity().verify().and(result);
            }

            // The engine, too, may deny a request: it authorizes the settings that it resolves to.
            if !is_audited
                && has_resource
                && let Err(fault) = &result
            {
                self.identity().audit_denial(&self.shard, name, &resource, fault);
            }
            result
        });
        match audit {
            Some((audit, detail)) => {
                Box::pin(run_audited(work, audit, detail, removed, resolved_detail))
            }
            None if cost == Cost::Slow => Box::pin(run_at_low_priority(work, slow_requests)),
            None => work,
        }
    }

    /// Fails with a redirect unless this shard is the one that must run an operation with this
    /// scope and subject.
    fn check_scope(&self, scope: Scope, subject: Option<&ResourceName>) -> Result<()> {
        match (scope, subject) {
            // The shard that coordinates the parts of a spread resource has already chosen this
            // one.
            _ if self.caller.is_part() => Ok(()),
            (Scope::Controller, _) => Ok(self.engine().require_controller()?),
            (Scope::Owner, Some(subject)) => Ok(self.engine().shards().require_part(subject)?),
            (Scope::Owner | Scope::Broker, _) => Ok(()),
        }
    }

    /// Runs an operation. After a change of a definition, waits until the shards that it affects
    /// have applied it. Then confirms that this broker still owns this shard, unless the response
    /// does not come from the log.
    async fn run_confirmed(
        &self,
        operation: Box<dyn erased::Operation>,
        subject: Option<ResourceName>,
    ) -> Result<AnyResponse> {
        let effect = operation.effect();
        let scope = operation.properties().scope;
        let changes_definition = effect == Effect::Admin && scope == Scope::Controller;
        let subject = if changes_definition { subject } else { None };

        let before = self.affected_shards(subject.as_ref());
        let mut result = operation.run(self).await;
        if result.is_ok() && subject.is_some() {
            let affected = &before | &self.affected_shards(subject.as_ref());
            result = Box::pin(self.wait_for_replicas(affected)).await.and(result);
        }

        match effect {
            _ if scope == Scope::Broker => result.map_err(Fault::from),
            Effect::Read | Effect::Idempotent => self.confirmed(result).await,
            Effect::Write | Effect::Admin => self.confirmed_write(result).await,
        }
    }
}

/// Runs an administrative change between the two writes of its audit entry. It runs on its own
/// task, so that a disconnect cannot separate the change from the entry.
///
/// The entry's detail lists the parameters that `resolved_detail` finds in the response, then the
/// resources in `removed` that were deleted along the way, and then the request's own `detail`.
async fn run_audited(
    work: Work<AnyResponse>,
    mut audit: Audit,
    detail: String,
    removed: Option<Arc<OnceLock<String>>>,
    resolved_detail: fn(&AnyResponse) -> Option<String>,
) -> Result<AnyResponse> {
    let task = logmill_task::spawn_awaited("operation", async move {
        audit.prepend_detail(&detail);
        audit.begin().await?;
        let result = work.await;

        if let Some(removed) = removed.as_deref().and_then(OnceLock::get) {
            audit.prepend_detail(removed);
        }
        if let Some(resolved) = result.as_ref().ok().and_then(resolved_detail) {
            audit.prepend_detail(&resolved);
        }
        audit.finish(result.as_ref().err().map(|fault| fault.code)).await;
        result
    });
    task.await.map_err(StateError::from)?
}

/// Runs a slow operation on its own low-priority thread, once it has one of the `permits`. Dropping
/// the returned future cancels the operation.
async fn run_at_low_priority(
    work: Work<AnyResponse>,
    permits: Arc<Semaphore>,
) -> Result<AnyResponse> {
    let permit = permits.acquire_owned().await;
    let runtime = Handle::current();
    let (_waiting, abandoned) = oneshot::channel::<()>();
    let thread = logmill_task::on_thread("request", move || {
        let _permit = permit;
        // If this fails, the request only competes with others.
        let _ = logmill_platform::current().lower_thread_priority(limits::SLOW_REQUEST_NICENESS);
        runtime.block_on(async {
            tokio::select! {
                result = work => result,
                // Nobody receives this.
                _ = abandoned => Err(Fault::shutting_down()),
            }
        })
    });

    let running = thread
        .map_err(|source| StateError::Io { what: "failed to spawn a thread".to_owned(), source })?;
    logmill_task::catch("operation", running).await.map_err(StateError::from)?
}

#[cfg(test)]
mod tests;
