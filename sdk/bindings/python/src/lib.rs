//! The Python extension `logmill_client._native`, which wraps the types of [`logmill_bindings`].
//! `_native.pyi` declares them for type checkers.
//!
//! A *token* here is the number by which the asyncio loop identifies a pending operation.

use std::io::{Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use logmill_bindings::{self as bindings, Bytes, Failure, Outgoing, Value};
use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::{PyTimeoutError, PyTypeError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyMemoryView, PyString, PyTuple};

/// The longest time that a blocking call waits without running Python's signal handlers.
const SIGNAL_CHECK: Duration = Duration::from_millis(50);

#[pymodule]
mod _native {
    #[pymodule_export]
    use super::{Handle, Operation, Wakeups, connect, finish_all};
}

/// Connects to a broker with the options in a JSON object. Results in the handle of a client.
#[pyfunction]
fn connect(options: String) -> Operation {
    bindings::Handle::connect(options).into()
}

/// Flushes the producers and closes the group members of all clients of the process.
#[pyfunction]
fn finish_all() -> Operation {
    bindings::Handle::finish_all(0).into()
}

/// A reference to a client or one of its objects, such as a producer.
#[pyclass(frozen)]
struct Handle(bindings::Handle);

#[pymethods]
impl Handle {
    #[pyo3(signature = (request, data = None))]
    fn call(&self, request: String, data: Option<Data>) -> Operation {
        self.0.call(request, data.map(Bytes::from)).into()
    }

    #[expect(clippy::too_many_arguments, reason = "an object for them would cost time per record")]
    fn send(
        &self,
        is_awaited: bool,
        value: Option<Data>,
        key: Option<Data>,
        headers: Option<Vec<(String, Data)>>,
        idempotency_key: Option<String>,
        partition: Option<u32>,
        create_time_ms: Option<u64>,
    ) -> Operation {
        let value = value.map(Bytes::from);
        let key = key.map(Bytes::from);
        let headers = headers.into_iter().flatten().map(|(name, value)| (name, value.0)).collect();
        let outgoing = Outgoing { value, key, headers, idempotency_key, partition, create_time_ms };
        self.0.send(outgoing, is_awaited).into()
    }

    fn next(&self) -> Operation {
        self.0.next().into()
    }
}

/// A call in progress. Only one thread or task uses it; the lock is there because PyO3 requires
/// `Sync`.
#[pyclass(frozen)]
struct Operation(Mutex<bindings::Operation>);

impl From<bindings::Operation> for Operation {
    fn from(operation: bindings::Operation) -> Self {
        Self(Mutex::new(operation))
    }
}

#[pymethods]
impl Operation {
    /// Blocks, without the GIL, until the operation has its result or `timeout` seconds have
    /// passed. A timeout, or an exception from a signal handler, cancels the operation.
    #[pyo3(signature = (timeout = None))]
    fn wait<'py>(&self, py: Python<'py>, timeout: Option<f64>) -> PyResult<Bound<'py, PyAny>> {
        thread_local!(static WAKER: Waker = Arc::new(Unpark(thread::current())).into());

        let timeout =
            timeout.and_then(|seconds| Duration::try_from_secs_f64(seconds.max(0.0)).ok());
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));

        loop {
            if let Poll::Ready(result) = WAKER.with(|waker| self.with(|call| call.poll(waker))) {
                return to_result(py, result);
            }

            let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            let waited = if left == Some(Duration::ZERO) {
                Err(PyTimeoutError::new_err("the call has not completed in time"))
            } else {
                py.detach(|| thread::park_timeout(left.unwrap_or(SIGNAL_CHECK).min(SIGNAL_CHECK)));
                py.check_signals()
            };
            if let Err(error) = waited {
                self.cancel();
                return Err(error);
            }
        }
    }

    /// Returns the operation's result, or `wakeups` itself if the operation is pending. In that
    /// case, `wakeups` gets `token` when the operation should be polled again.
    fn poll<'py>(&self, wakeups: Bound<'py, Wakeups>, token: u32) -> PyResult<Bound<'py, PyAny>> {
        let waker = wakeups.get().tokens.waker(token);
        match self.with(|call| call.poll(&waker)) {
            Poll::Ready(result) => to_result(wakeups.py(), result),
            Poll::Pending => Ok(wakeups.into_any()),
        }
    }

    fn cancel(&self) {
        self.with(bindings::Operation::cancel);
    }
}

impl Operation {
    /// Calls `work` with the locked operation.
    fn with<T>(&self, work: impl FnOnce(&mut bindings::Operation) -> T) -> T {
        work(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// A waker that unparks the thread of a blocking call.
struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// The tokens of the operations that an asyncio loop must poll again. The loop is woken through a
/// socket, which needs no GIL.
#[pyclass(frozen)]
struct Wakeups {
    tokens: Arc<bindings::Wakeups>,
    /// The end of the socket that the loop watches. It is readable while there are tokens.
    readable: UnixStream,
}

#[pymethods]
impl Wakeups {
    #[new]
    fn new() -> PyResult<Self> {
        let (readable, writable) = UnixStream::pair()?;
        readable.set_nonblocking(true)?;
        writable.set_nonblocking(true)?;
        // Writing fails if the socket is readable anyway, or if the loop is gone.
        let tokens = bindings::Wakeups::new(move || drop((&writable).write(&[0])));
        Ok(Self { tokens, readable })
    }

    fn fileno(&self) -> i32 {
        self.readable.as_raw_fd()
    }

    fn take(&self) -> Vec<u32> {
        // Drain the socket first, so that no later signal is lost. This fails if it is empty.
        let _ = (&self.readable).read(&mut [0; 64]);
        self.tokens.take()
    }
}

/// A binary argument from Python: a copy of a `str` in UTF-8, or of a bytes-like object.
struct Data(Bytes);

impl From<Data> for Bytes {
    fn from(data: Data) -> Self {
        data.0
    }
}

impl FromPyObject<'_, '_> for Data {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if let Ok(bytes) = object.cast::<PyBytes>() {
            return Ok(Self(Bytes::copy_from_slice(bytes.as_bytes())));
        }
        if let Ok(text) = object.cast::<PyString>() {
            return Ok(Self(Bytes::copy_from_slice(text.to_str()?.as_bytes())));
        }
        match PyMemoryView::from(&object) {
            Ok(view) => view.call_method0("tobytes")?.extract(),
            Err(_) => Err(PyTypeError::new_err(format!(
                "expected str or bytes, got {}; to send a value as JSON, pass it as json=...",
                object.get_type().name()?
            ))),
        }
    }
}

/// Converts an operation's result to a Python value, or its failure to the package's `Error`
/// exception.
fn to_result(py: Python<'_>, result: Result<Value, Failure>) -> PyResult<Bound<'_, PyAny>> {
    let failure = match result {
        Ok(value) => return to_python(py, value),
        Err(failure) => to_python(py, failure.into())?.cast_into::<PyDict>()?,
    };
    let error = py.import("logmill_client._types")?.call_method("Error", (), Some(&failure))?;
    Err(PyErr::from_value(error))
}

fn to_python(py: Python<'_>, value: Value) -> PyResult<Bound<'_, PyAny>> {
    match value {
        Value::Nothing => Ok(py.None().into_bound(py)),
        Value::Bool(value) => value.into_bound_py_any(py),
        Value::Number(number) => number.into_bound_py_any(py),
        Value::Text(text) => text.into_bound_py_any(py),
        Value::Bytes(bytes) => Ok(PyBytes::new(py, &bytes).into_any()),
        Value::List(items) => {
            let items = items.into_iter().map(|item| to_python(py, item));
            Ok(PyTuple::new(py, items.collect::<PyResult<Vec<_>>>()?)?.into_any())
        }
        Value::Map(fields) => {
            let map = PyDict::new(py);
            for (name, value) in fields {
                map.set_item(name, to_python(py, value)?)?;
            }
            Ok(map.into_any())
        }
        Value::Handle(handle) => Handle(handle).into_bound_py_any(py),
    }
}
