//! [`Handle`], the reference to a Rust object that Python or JavaScript code holds, and the
//! requests to such objects.
//!
//! A *cursor* here is a sequence that the calling language iterates over, such as a subscription. A
//! *delivery* tracks one sent record until it is acknowledged, and a *job* is a leased record of a
//! queue.

use std::sync::Arc;

use logmill_client::{Bytes, Client};
use serde::de::DeserializeOwned;

use crate::cursor::Cursor;
use crate::operation::{Origin, process};
use crate::producer::{Delivery, Producer};
use crate::unfinished::Owner;
use crate::worker::{Job, Worker};
use crate::{Failure, Operation, Outgoing, Result, Value, client};

/// A reference to a client, or to an object that a client has created, such as a producer.
///
/// A request to the object is JSON: the name of a method, or an object with that name and its
/// arguments, such as `{"topic": {"name": "orders"}}`. Each kind of object has an enum that lists
/// its requests. Unknown arguments are rejected.
pub struct Handle {
    object: Object,
    /// The process that has created the handle. A forked process does not have the object's
    /// connection.
    origin: Origin,
}

/// The object that a handle refers to.
#[derive(Clone)]
pub(crate) enum Object {
    Client(Client, Owner),
    Producer(Arc<Producer>),
    /// A record that a producer has sent, whose acknowledgment can be awaited.
    Delivery(Arc<Delivery>),
    Cursor(Arc<Cursor>),
    Worker(Arc<Worker>),
    /// A queue record that a worker has leased, and that the calling language must settle.
    Job(Arc<Job>),
}

impl From<Object> for Value {
    fn from(object: Object) -> Self {
        Self::Handle(Handle { object, origin: Origin::default() })
    }
}

impl Handle {
    /// Connects to a broker with the options in a JSON object. Results in the handle of a client.
    pub fn connect(options: String) -> Operation {
        Operation::new(async move { client::connect(parse(&options)?).await })
    }

    /// Flushes the producers and closes the group members of all clients that have connected with
    /// this `scope`, which identifies a worker thread of Node.js, and is always 0 in Python. Call
    /// it before exiting. The operation is ready at once if there is nothing to do.
    pub fn finish_all(scope: u32) -> Operation {
        Operation::new(
            async move { process()?.unfinished.finish(|owner| owner.scope == scope).await },
        )
    }

    /// Makes a JSON request to the object. `data` is the request's binary argument, such as a key
    /// or a module.
    pub fn call(&self, request: String, data: Option<Bytes>) -> Operation {
        let object = self.object();
        Operation::new(async move {
            match object? {
                // Boxed, because it is much larger than the others.
                Object::Client(client, owner) => {
                    Box::pin(client::call(client, owner, parse(&request)?, data)).await
                }
                Object::Producer(producer) => producer.call(parse(&request)?).await,
                Object::Cursor(cursor) => cursor.call(parse(&request)?).await,
                Object::Worker(worker) => worker.call(parse(&request)?),
                Object::Job(job) => job.settle(parse(&request)?),
                Object::Delivery(_) => Err(unsupported()),
            }
        })
    }

    /// Sends a record with a producer. If `is_awaited`, the operation results in the record's
    /// acknowledgment, and otherwise in the handle of its delivery.
    pub fn send(&self, outgoing: Outgoing, is_awaited: bool) -> Operation {
        let object = self.object();
        Operation::new(async move {
            let Object::Producer(producer) = object? else { return Err(unsupported()) };
            producer.send(outgoing, is_awaited).await
        })
    }

    /// Waits for a list of the next items of a cursor, the next job of a worker, or the
    /// acknowledgment of a delivery. At the end of a sequence, the operation results in
    /// [`Value::Nothing`]. Canceling the operation loses no item.
    pub fn next(&self) -> Operation {
        let object = self.object();
        Operation::new(async move {
            match object? {
                Object::Cursor(cursor) => cursor.next().await,
                Object::Worker(worker) => worker.jobs.next().await,
                Object::Delivery(delivery) => delivery.ack().await,
                Object::Client(..) | Object::Producer(_) | Object::Job(_) => Err(unsupported()),
            }
        })
    }

    /// Returns the handle's object, or an error in a forked process.
    fn object(&self) -> Result<Object> {
        if self.origin.is_this_process() {
            return Ok(self.object.clone());
        }
        Err(Failure::invalid("the client belongs to another process; connect after the fork"))
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // Leak the object, whose destructor could wait for the lock of a thread that the fork has
        // not copied.
        if !self.origin.is_this_process() {
            std::mem::forget(self.object.clone());
        }
    }
}

/// Parses a JSON request.
fn parse<T: DeserializeOwned>(json: &str) -> Result<T> {
    // Parsed directly from text, an error would end with a position that the caller never sees.
    let parsed = serde_json::from_str(json).and_then(serde_json::from_value);
    parsed.map_err(|error| Failure::invalid(format!("invalid argument: {error}")))
}

fn unsupported() -> Failure {
    Failure::invalid("this kind of object has no such method")
}
