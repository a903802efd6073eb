//! The traits of operations, and the macros that expand the tables in [`ops`](crate::ops).
//!
//! An *operation* is a type that holds the parameters of one kind of request, and names the type of
//! its result. A *control* operation can be sent over the native protocol: it converts to a variant
//! of [`Request`], and its result from a variant of [`Response`].

use crate::{Request, Response, SkippedLane};

/// A request with a typed response.
pub trait Operation: Clone + Send + Sync + 'static {
    /// The operation's name on the wire, in metrics and in the audit log, such as `topic.delete`.
    const NAME: &'static str;
    /// The result of the operation if it succeeds.
    type Response: Send + 'static;
    /// Returns the kind of change that the operation makes with these parameters.
    fn effect(&self) -> Effect;

    /// Converts the operation for sending on a control stream. Returns `None` if it is not a
    /// [`Control`] operation.
    fn to_request(&self) -> Option<Request> {
        None
    }

    /// Extracts the operation's result from the response to [`to_request`](Self::to_request).
    /// Returns `None` if the response has another type.
    #[must_use]
    fn from_response(_response: Response) -> Option<Self::Response> {
        None
    }
}

/// The kind of change that an operation makes, which determines whether it is audited and may be
/// retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The operation changes nothing.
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
    /// Merges `more`, the response of one shard, into `all`, the combined response of the earlier
    /// shards.
    fn merge(&self, all: &mut Self::Response, more: Self::Response);
}

/// Declares the struct of an operation, with named fields, one unnamed field or none. Named fields
/// that are `None` are not serialized, and unknown ones are rejected.
macro_rules! parameters {
    ($(#[$meta:meta])* $name:ident { $($fields:tt)* }) => {
        #[serde_with::skip_serializing_none]
        $(#[$meta])* #[serde(deny_unknown_fields)] pub struct $name { $($fields)* }
    };
    ($(#[$meta:meta])* $name:ident $($field:tt)?) => { $(#[$meta])* pub struct $name $($field)?; };
}

/// Declares [`Request`], and a struct that implements [`Operation`] for each row.
///
/// A row is `"wire.name" Type { fields } -> Result, Effect;`. If the effect depends on the
/// parameters, as in a dry run, it is followed by `, unless |op| condition => OtherEffect`.
macro_rules! operations {
    ($(
        $(#[$doc:meta])* $op:literal $name:ident $({ $($named:tt)* })? $(( $($unnamed:tt)* ))?
        -> $response:ty, $effect:ident $(, unless |$this:ident| $condition:expr => $other:ident)?;
    )*) => {
        /// Any control operation. It is encoded as one map, with its name under the key `op` and
        /// its parameters.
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

/// Declares [`Response`], and the conversions between it and each result type. A row is
/// `Variant(Type),`, or `Variant(Type) in Box,` for a large type.
macro_rules! responses {
    (@type $value:ty) => { $value };
    (@type $value:ty, Box) => { Box<$value> };
    (@unbox $value:ident) => { $value };
    (@unbox $value:ident, Box) => { *$value };
    ($($(#[$meta:meta])* $name:ident($value:ty) $(in $boxed:ident)?,)*) => {
        /// The result of any control operation. It is encoded as the text `"done"`, or as a map
        /// from the variant's name to its value. An error is a [`Fault`](crate::Fault) instead.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "lowercase")]
        pub enum Response {
            /// Success, without a value.
            Done,
            /// The lanes of a resumed deployment that skipped records which retention had removed.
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
        match response {
            Response::Done => Ok(()),
            _ => Err(()),
        }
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
            Response::Done => Ok(None),
            _ => Err(()),
        }
    }
}
