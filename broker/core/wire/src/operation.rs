//! The traits of operations, and the macros that expand the tables in [`ops`](crate::ops).

use crate::{Request, Response, SkippedLane};

/// A request with a typed response.
pub trait Operation: Clone + Send + Sync + 'static {
    /// The name on the wire, in metrics and in the audit log, such as `topic.delete`.
    const NAME: &'static str;
    /// The result if it succeeds.
    type Response: Send + 'static;
    /// The kind of change that it makes.
    fn effect(&self) -> Effect;

    /// Converts it for sending on a control stream; None if it is not a [`Control`] operation.
    fn to_request(&self) -> Option<Request> {
        None
    }

    /// Extracts its result from the response to [`to_request`](Self::to_request); None if that has another type.
    #[must_use]
    fn from_response(_response: Response) -> Option<Self::Response> {
        None
    }
}

/// The kind of change that an operation makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// No change.
    Read,
    /// An application's change that is safe to retry.
    Idempotent,
    /// An application's change that is not safe to retry.
    Write,
    /// An administrative change. It is audited, and not safe to retry.
    Admin,
}

/// An operation that can be sent on a control stream.
pub trait Control: Operation<Response: TryFrom<Response>> + Into<Request> {}

impl<O: Operation<Response: TryFrom<Response>> + Into<Request>> Control for O {}

/// An operation for which each shard returns a part of the result.
pub trait Sharded: Operation {
    /// Merges the response of another shard.
    fn merge(&self, all: &mut Self::Response, more: Self::Response);
}

/// Declares a struct with named fields, one unnamed field or none. A None is not serialized.
macro_rules! parameters {
    ($(#[$meta:meta])* $name:ident { $($fields:tt)* }) => {
        #[serde_with::skip_serializing_none]
        $(#[$meta])* #[serde(deny_unknown_fields)] pub struct $name { $($fields)* }
    };
    ($(#[$meta:meta])* $name:ident $($field:tt)?) => { $(#[$meta])* pub struct $name $($field)?; };
}

macro_rules! operations {
    ($(
        $(#[$doc:meta])* $op:literal $name:ident $({ $($named:tt)* })? $(( $($unnamed:tt)* ))?
        -> $response:ty, $effect:ident $(, unless |$this:ident| $condition:expr => $other:ident)?;
    )*) => {
        /// Any control operation: `{"op": …}` and its parameters.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(tag = "op")]
        pub enum Request { $($(#[$doc])* #[serde(rename = $op)] $name($name),)* }

        impl Request {
            /// The names of all control operations.
            pub const NAMES: &[&str] = &[$($op),*];
        }

        /// Evaluates an expression with the typed operation in a [`Request`].
        #[macro_export]
        macro_rules! with_operation {
            ($request:expr, |$operation:ident| $body:expr) => {
                match $request { $($crate::Request::$name($operation) => $body,)* }
            };
        }

        $(
            parameters! {
                $(#[$doc])* #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
                $name $({ $($named)* })? $(( $($unnamed)* ))?
            }

            impl Operation for $name {
                const NAME: &'static str = $op;
                type Response = $response;
                fn effect(&self) -> Effect {
                    $(let $this = self; if $condition { return Effect::$other; })?
                    Effect::$effect
                }
                fn to_request(&self) -> Option<Request> { Some(self.clone().into()) }
                fn from_response(response: Response) -> Option<$response> { response.try_into().ok() }
            }

            impl From<$name> for Request {
                fn from(operation: $name) -> Self { Self::$name(operation) }
            }
        )*
    };
}

macro_rules! responses {
    (@type $value:ty) => { $value };
    (@type $value:ty, Box) => { Box<$value> };
    (@unbox $value:ident) => { $value };
    (@unbox $value:ident, Box) => { *$value };
    ($($(#[$meta:meta])* $name:ident($value:ty) $(in $boxed:ident)?,)*) => {
        /// Any response: `"done"`, or `{RESULT: VALUE}`. An error is a [`Fault`](crate::Fault) instead.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "lowercase")]
        pub enum Response {
            /// Success, without a value.
            Done,
            /// The lanes that skipped lost records.
            Skipped(Vec<SkippedLane>),
            /// The offset of an edited dead letter, after an [`Upload`](crate::Upload) of its value.
            Edited(Offset),
            $($(#[$meta])* $name(responses!(@type $value $(, $boxed)?)),)*
        }

        $(
            impl From<$value> for Response {
                fn from(value: $value) -> Self { Self::$name(value.into()) }
            }

            impl TryFrom<Response> for $value {
                type Error = ();
                fn try_from(response: Response) -> Result<Self, ()> {
                    let Response::$name(value) = response else { return Err(()) };
                    Ok(responses!(@unbox value $(, $boxed)?))
                }
            }
        )*
    };
}

pub(crate) use {operations, parameters, responses};

impl From<()> for Response {
    fn from((): ()) -> Self {
        Self::Done
    }
}

impl TryFrom<Response> for () {
    type Error = ();
    fn try_from(response: Response) -> Result<Self, ()> {
        matches!(response, Response::Done).then_some(()).ok_or(())
    }
}

impl From<Option<Vec<SkippedLane>>> for Response {
    fn from(lanes: Option<Vec<SkippedLane>>) -> Self {
        lanes.map_or(Self::Done, Self::Skipped)
    }
}

impl TryFrom<Response> for Option<Vec<SkippedLane>> {
    type Error = ();
    fn try_from(response: Response) -> Result<Self, ()> {
        match response {
            Response::Skipped(lanes) => Ok(Some(lanes)),
            response => response.try_into().map(|()| None),
        }
    }
}
