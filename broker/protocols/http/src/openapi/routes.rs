//! A router that requires each route to come with its `OpenAPI` documentation.

use axum::Router;
use axum::handler::Handler;
use axum::http::{Method, StatusCode};
use axum::routing::{get, post};
use logmill_wire::Fault;
use utoipa::ToSchema;
use utoipa::openapi::path::OperationBuilder;
use utoipa::openapi::{HttpMethod, OpenApi};

use crate::Failure;

/// Routes, and their part of the `OpenAPI` document.
pub(crate) struct Routes<S = ()> {
    router: Router<S>,
    document: OpenApi,
}

impl<S: Clone + Send + Sync + 'static> Routes<S> {
    pub(crate) fn new() -> Self {
        Self { router: Router::new(), document: OpenApi::default() }
    }

    /// Adds a `GET` route.
    pub(crate) fn get<H: Handler<T, S>, T: 'static>(
        mut self,
        path: &str,
        handler: H,
        operation: OperationBuilder,
    ) -> Self {
        self.document.paths.add_path_operation(path, vec![HttpMethod::Get], operation.build());
        self.router = self.router.route(path, get(handler));
        self
    }

    /// Adds a `POST` route.
    pub(crate) fn post<H: Handler<T, S>, T: 'static>(
        mut self,
        path: &str,
        handler: H,
        operation: OperationBuilder,
    ) -> Self {
        self.document.paths.add_path_operation(path, vec![HttpMethod::Post], operation.build());
        self.router = self.router.route(path, post(handler));
        self
    }

    /// Adds the route `POST PATH/{action}`, and documents each action as a path of its own.
    pub(crate) fn post_actions<H: Handler<T, S>, T: 'static>(
        mut self,
        path: &str,
        handler: H,
        actions: Vec<(&str, OperationBuilder)>,
    ) -> Self {
        for (action, operation) in actions {
            let path = format!("{path}/{action}");
            self.document.paths.add_path_operation(path, vec![HttpMethod::Post], operation.build());
        }
        self.router = self.router.route(&format!("{path}/{{action}}"), post(handler));
        self
    }

    /// Adds the schema of a type that the operations refer to.
    pub(crate) fn schema<T: ToSchema>(mut self) -> Self {
        let components = self.document.components.get_or_insert_default();
        components.schemas.insert(T::name().into_owned(), T::schema());
        self
    }

    pub(crate) fn into_router(self) -> Router<S> {
        self.router.method_not_allowed_fallback(reject_method)
    }

    pub(super) fn into_document(self) -> OpenApi {
        self.document
    }
}

/// Returns the error for an unsupported method. The router adds the `Allow` header to the response.
async fn reject_method(method: Method) -> Failure {
    let text = format!("method {method} is not allowed for this path; see the Allow header");
    Failure::new(StatusCode::METHOD_NOT_ALLOWED, Fault::bad_request(text))
}
