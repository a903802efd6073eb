//! Type-erased operations, so that the steps around a [`Handler`] are compiled once, and not for
//! each operation in each crate that calls it.

use std::any::Any;

use futures_util::future::BoxFuture;
use logmill_engine::Error;
use logmill_wire::{Effect, Request, Response, with_operation};

use crate::context::Context;
use crate::operation::{Cost, Handler, Scope};
use crate::permission::Permission;

/// A boxed response. Its concrete type is the response type of the operation that returned it.
pub(crate) type AnyResponse = Box<dyn Any + Send>;

/// The methods of a [`Handler`], as a trait object.
pub(crate) trait Operation: Send + Sync {
    fn properties(&self) -> Properties;
    fn effect(&self) -> Effect;
    fn permission(&self) -> Permission<'_>;
    fn detail(&self) -> String;
    fn stored_bytes(&self) -> Option<usize>;
    fn to_request(&self) -> Option<Request>;
    fn clone_box(&self) -> Box<dyn Operation>;
    fn run(self: Box<Self>, cx: &Context) -> BoxFuture<'_, Result<AnyResponse, Error>>;
}

/// The constants and associated functions of a [`Handler`], as plain values.
pub(crate) struct Properties {
    pub(super) name: &'static str,
    pub(crate) scope: Scope,
    pub(super) cost: Cost,
    pub(super) returns_records: bool,
    /// Converts a response from another broker. Returns `None` if it belongs to another kind of
    /// operation.
    pub(super) from_response: fn(Response) -> Option<AnyResponse>,
    pub(super) resolved_detail: fn(&AnyResponse) -> Option<String>,
}

impl<O: Handler> Operation for O {
    fn properties(&self) -> Properties {
        Properties {
            name: O::NAME,
            scope: O::SCOPE,
            cost: O::COST,
            returns_records: O::RETURNS_RECORDS,
            from_response: |response| O::from_response(response).map(erase),
            resolved_detail: |response| O::resolved_detail(response.downcast_ref()?),
        }
    }

    fn effect(&self) -> Effect {
        logmill_wire::Operation::effect(self)
    }

    fn permission(&self) -> Permission<'_> {
        Handler::permission(self)
    }

    fn detail(&self) -> String {
        Handler::detail(self)
    }

    fn stored_bytes(&self) -> Option<usize> {
        Handler::stored_bytes(self)
    }

    fn to_request(&self) -> Option<Request> {
        logmill_wire::Operation::to_request(self)
    }

    fn clone_box(&self) -> Box<dyn Operation> {
        Box::new(self.clone())
    }

    // Other crates then link to this crate's instance, instead of compiling the handler again.
    #[inline(never)]
    fn run(self: Box<Self>, cx: &Context) -> BoxFuture<'_, Result<AnyResponse, Error>> {
        Box::pin(async move { Handler::run(*self, cx).await.map(erase) })
    }
}

/// A type-erased operation of the native protocol, and the function that converts its result to
/// that protocol's [`Response`].
type Control = (Box<dyn Operation>, fn(AnyResponse) -> Response);

pub(super) fn from_request(request: Request) -> Control {
    fn control<O: Handler<Response: Into<Response>>>(operation: O) -> Control {
        (Box::new(operation), |response| downcast::<O::Response>(response).into())
    }
    with_operation!(request, |operation| control(operation))
}

/// Restores the type of a response. `T` must be the response type of its operation.
pub(super) fn downcast<T: 'static>(response: AnyResponse) -> T {
    *response.downcast().expect("an operation returns its own response type")
}

fn erase<T: Send + 'static>(response: T) -> AnyResponse {
    Box::new(response)
}
