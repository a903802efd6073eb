//! The Node.js addon, which wraps the types of [`logmill_bindings`]. `src/native.ts` declares them
//! for TypeScript.
//!
//! A *token* here is the number by which JavaScript identifies a pending operation.

use std::sync::Arc;
use std::task::Poll;

use logmill_bindings::{self as bindings, Bytes, Outgoing, Value};
use napi::bindgen_prelude::*;
use napi::threadsafe_function::ThreadsafeFunctionCallMode;
use napi_derive::napi;

/// A binary argument from JavaScript: a string, which is encoded in UTF-8, or bytes.
type Data<'env> = Either<String, Uint8ArraySlice<'env>>;

/// Connects to a broker with the options in a JSON object. Results in the handle of a client.
#[napi]
pub fn connect(options: String) -> Operation {
    Operation(bindings::Handle::connect(options))
}

/// Flushes the producers and closes the group members of all clients that have connected with this
/// `scope`, which identifies a worker thread; see [`bindings::Handle::finish_all`].
#[napi]
pub fn finish_all(scope: u32) -> Operation {
    Operation(bindings::Handle::finish_all(scope))
}

/// A reference to a client or one of its objects, such as a producer; see [`bindings::Handle`].
#[napi]
pub struct Handle(bindings::Handle);

#[napi]
impl Handle {
    #[napi]
    pub fn call(&self, request: String, data: Option<Data<'_>>) -> Operation {
        Operation(self.0.call(request, data.map(to_bytes)))
    }

    /// Sends a record with a producer. The caller must ensure that `partition` and `create_time_ms`
    /// are integers in their ranges.
    #[napi]
    #[allow(clippy::too_many_arguments, reason = "an object for them would cost time per record")]
    pub fn send(
        &self,
        is_awaited: bool,
        value: Option<Data<'_>>,
        key: Option<Data<'_>>,
        headers: Option<Vec<(String, Data<'_>)>>,
        idempotency_key: Option<String>,
        partition: Option<u32>,
        create_time_ms: Option<f64>,
    ) -> Operation {
        let value = value.map(to_bytes);
        let key = key.map(to_bytes);
        let headers = headers.into_iter().flatten();
        let headers = headers.map(|(name, value)| (name, to_bytes(value))).collect();
        let create_time_ms = create_time_ms.map(|ms| ms as u64);
        let outgoing = Outgoing { value, key, headers, idempotency_key, partition, create_time_ms };
        Operation(self.0.send(outgoing, is_awaited))
    }

    #[napi]
    pub fn next(&self) -> Operation {
        Operation(self.0.next())
    }
}

/// A call in progress, which JavaScript polls; see [`bindings::Operation`].
#[napi]
pub struct Operation(bindings::Operation);

#[napi]
impl Operation {
    /// Returns the operation's result, an object with its `failure`, or null if it is pending. In
    /// that case, `wakeups` gets `token` when the operation should be polled again.
    #[napi]
    pub fn poll<'env>(
        &mut self,
        env: &'env Env,
        wakeups: &Wakeups,
        token: u32,
    ) -> Result<Unknown<'env>> {
        match self.0.poll(&wakeups.0.waker(token)) {
            Poll::Ready(Ok(value)) => to_js(env, value),
            Poll::Ready(Err(failure)) => to_js(env, Value::Map(vec![("failure", failure.into())])),
            Poll::Pending => Null.into_unknown(env),
        }
    }

    #[napi]
    pub fn cancel(&mut self) {
        self.0.cancel();
    }
}

/// The tokens of the operations to poll again; see [`bindings::Wakeups`]. This object does not keep
/// the process alive.
#[napi]
pub struct Wakeups(Arc<bindings::Wakeups>);

#[napi]
impl Wakeups {
    #[napi(constructor)]
    pub fn new(notify: Function<'_, (), ()>) -> Result<Self> {
        let notify = notify.build_threadsafe_function::<()>().weak::<true>().build()?;
        // The call fails only once Node.js is exiting.
        let notify = move || _ = notify.call((), ThreadsafeFunctionCallMode::NonBlocking);
        Ok(Self(bindings::Wakeups::new(notify)))
    }

    #[napi]
    pub fn take(&self) -> Vec<u32> {
        self.0.take()
    }
}

fn to_bytes(data: Data<'_>) -> Bytes {
    match data {
        Either::A(text) => text.into(),
        Either::B(bytes) => Bytes::copy_from_slice(&bytes),
    }
}

fn to_js(env: &Env, value: Value) -> Result<Unknown<'_>> {
    match value {
        Value::Nothing => ().into_unknown(env),
        Value::Bool(value) => value.into_unknown(env),
        Value::Number(number) => (number as f64).into_unknown(env),
        Value::Text(text) => text.into_unknown(env),
        Value::Bytes(bytes) => BufferSlice::copy_from(env, &bytes)?.into_unknown(env),
        Value::List(items) => {
            let items = items.into_iter().map(|item| to_js(env, item));
            items.collect::<Result<Vec<_>>>()?.into_unknown(env)
        }
        Value::Map(fields) => {
            let mut object = Object::new(env)?;
            for (name, value) in fields {
                object.set(camel_case(name), to_js(env, value)?)?;
            }
            object.into_unknown(env)
        }
        Value::Handle(handle) => Handle(handle).into_unknown(env),
    }
}

/// Converts a field name from snake case to camel case.
fn camel_case(name: &str) -> String {
    let mut words = name.split('_');
    let first = words.next().unwrap_or_default().to_owned();
    words.fold(first, |name, word| name + &word[..1].to_uppercase() + &word[1..])
}
