//! The `OpenAPI` 3.1 document, which is served at `/openapi.json`.
//!
//! | Concern | File |
//! |---|---|
//! | the whole document | `openapi/document.rs` |
//! | routes together with their documentation | `openapi/routes.rs` |
//! | parameters, bodies and error responses | `openapi/describe.rs` |
//! | schemas of the formats that other crates define | `openapi/schemas.rs` |

pub(crate) mod describe;
pub(crate) mod document;
mod routes;
pub(crate) mod schemas;

pub(crate) use routes::Routes;
