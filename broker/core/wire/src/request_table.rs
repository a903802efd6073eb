//! Typed requests between the brokers of one cluster, declared with [`request_table!`].
//!
//! A stream between brokers carries one enum of requests and one enum of responses, but a sender wants the response
//! type of the request that it sent. A *request table* lists each request once, with its parameters and its response
//! type. The macro derives both enums, a typed constructor per request, and the trait that the receiver implements.
//!
//! These requests are not part of the public protocol, whose table is [`ops`](crate::ops). Their encoding is private to
//! one release, and no client can send them.

/// The enum of all requests in a `request_table!`.
pub trait RequestTable {
    /// The enum of their responses.
    type Response;
}

/// A request of the table `T`, whose response has the type `R`.
pub struct TypedRequest<T: RequestTable, R> {
    /// The request in the form in which it is sent.
    pub request: T,
    /// Extracts the result from the response. Returns `None` if the response belongs to another kind of request, which
    /// means that the brokers run different releases.
    pub extract: fn(T::Response) -> Option<R>,
}

/// Declares a table of requests between brokers.
///
/// Each row, `Variant: method(parameters) -> Response;`, becomes:
///
/// - a variant of the request enum, and one of the response enum;
/// - a constructor, `RequestEnum::method(parameters)`, that returns a [`TypedRequest`];
/// - a method of the handler trait. `RequestEnum::serve` passes a request to its method.
///
/// The calling crate needs `serde` as a dependency.
///
/// ```
/// logmill_wire::request_table! {
///     /// A request to a counter.
///     pub enum CounterRequest;
///     /// The response to the request of the same name.
///     pub enum CounterResponse;
///     /// Serves the requests.
///     pub trait CounterHandler;
///
///     /// Adds to the counter, and returns the sum.
///     Add: add(amount: u64) -> u64;
///     /// Sets the counter to zero.
///     Reset: reset() -> ();
/// }
///
/// let add = CounterRequest::add(2);
/// assert_eq!((add.extract)(CounterResponse::Add(5)), Some(5));
/// ```
#[macro_export]
macro_rules! request_table {
    (
        $(#[$request_meta:meta])* $request_vis:vis enum $Request:ident;
        $(#[$response_meta:meta])* $response_vis:vis enum $Response:ident;
        $(#[$handler_meta:meta])* $handler_vis:vis trait $Handler:ident;
        $(
            $(#[$doc:meta])*
            $Variant:ident: $method:ident($($parameter:ident: $Parameter:ty),* $(,)?) -> $Result:ty;
        )*
    ) => {
        $(#[$request_meta])*
        #[derive(Clone, ::serde::Serialize, ::serde::Deserialize)]
        $request_vis enum $Request {
            $($(#[$doc])* $Variant($($Parameter),*),)*
        }

        $(#[$response_meta])*
        #[derive(::serde::Serialize, ::serde::Deserialize)]
        $response_vis enum $Response {
            $($Variant($Result),)*
        }

        $(#[$handler_meta])*
        $handler_vis trait $Handler {
            /// The error of a failed request.
            type Error;

            $(
                $(#[$doc])*
                fn $method(&self, $($parameter: $Parameter),*)
                    -> impl Future<Output = ::std::result::Result<$Result, Self::Error>> + Send;
            )*
        }

        impl $crate::RequestTable for $Request {
            type Response = $Response;
        }

        impl $Request {
            $(
                $(#[$doc])*
                $request_vis fn $method($($parameter: $Parameter),*) -> $crate::TypedRequest<Self, $Result> {
                    $crate::TypedRequest {
                        request: Self::$Variant($($parameter),*),
                        extract: |response| {
                            let $Response::$Variant(result) = response else { return None };
                            Some(result)
                        },
                    }
                }
            )*

            /// Passes this request to the method of `handler` that serves it.
            $request_vis async fn serve<H: $Handler>(self, handler: &H) -> ::std::result::Result<$Response, H::Error> {
                match self {
                    // Boxed, so that this future is not as large as the largest handler.
                    $(Self::$Variant($($parameter),*) => {
                        Box::pin(handler.$method($($parameter),*)).await.map($Response::$Variant)
                    })*
                }
            }
        }
    };
}
