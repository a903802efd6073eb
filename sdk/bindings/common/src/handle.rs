//! The objects that a language holds, and the requests to them.

use std::sync::Arc;

use logmill_client::{Bytes, Client};
use serde::de::DeserializeOwned;

use crate::cursor::Cursor;
use crate::operation::{Origin, process};
use crate::producer::{Delivery, Producer};
use crate::unfinished::Owner;
use crate::worker::{Job, Worker};
use crate::{Failure, Operation, Outgoing, Result, Value, client};

/// An object of the client.
///
/// A request is JSON: the name of a method, or an object with that name and its arguments, such as
/// `{"topic": {"name": "orders"}}`. Each kind of object has an enum `Request` that lists them. Unknown arguments are
/// rejected.
pub struct Handle {
    object: Object,
    /// Only the process that has created it has its connection.
    origin: Origin,
}

#[derive(Clone)]
pub(crate) enum Object {
    Client(Client, Owner),
    Producer(Arc<Producer>),
    Delivery(Arc<Delivery>),
    Cursor(Arc<Cursor>),
    Worker(Arc<Worker>),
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

    /// Flushes the producers and closes the group members of all clients that have connected with this `scope`. Call it
    /// before exiting. It is ready at once if there is nothing to do.
    pub fn finish_all(scope: u32) -> Operation {
        Operation::new(
            async move { process()?.unfinished.finish(|owner| owner.scope == scope).await },
        )
    }

    /// Makes a request. `data` is its binary argument, such as a key or a module.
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

    /// Sends a record with a producer. Results in its ack if `is_awaited`, and otherwise in the handle of its delivery.
    pub fn send(&self, outgoing: Outgoing, is_awaited: bool) -> Operation {
        let object = self.object();
        Operation::new(async move {
            let Object::Producer(producer) = object? else { return Err(unsupported()) };
            producer.send(outgoing, is_awaited).await
        })
    }

    /// Waits for a list of the next items of a cursor, the next job of a worker, or the ack of a delivery. At the end, it
    /// results in [nothing](Value::Nothing). Canceling it loses no item.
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

    fn object(&self) -> Result<Object> {
        if self.origin.is_this_process() {
            return Ok(self.object.clone());
        }
        Err(Failure::invalid("the client belongs to another process; connect after the fork"))
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // Its destructor could wait for a lock of a thread that the fork has not copied.
        if !self.origin.is_this_process() {
            std::mem::forget(self.object.clone());
        }
    }
}

fn parse<T: DeserializeOwned>(json: &str) -> Result<T> {
    // An error from text would end with a position, which means nothing to the caller.
    let parsed = serde_json::from_str(json).and_then(serde_json::from_value);
    parsed.map_err(|error| Failure::invalid(format!("invalid argument: {error}")))
}

fn unsupported() -> Failure {
    Failure::invalid("this kind of object has no such method")
}
