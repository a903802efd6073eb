//! The synchronous methods of an open channel: all except publishing and settling messages.

use amq_protocol::protocol::{AMQPClass, access, basic, channel, confirm, exchange, queue};
use amq_protocol::types::ShortString;
use logmill_service::RemoveIf;

use super::settling::nack_disposition;
use super::{Channel, Connection, open_channel};
use crate::error::{Code, Error, Result};
use crate::short_string::short;
use crate::topology::{Route, Target, saturate};

/// Returns the error for a method that a client must not send on a channel.
fn unexpected() -> Error {
    Code::CommandInvalid.error("a client cannot send this method on a channel")
}

/// Removes CR and LF from the names in the methods that change the topology. As in RabbitMQ, the
/// other methods use a name as it is.
fn strip_line_breaks(method: &mut AMQPClass) {
    use exchange::AMQPMethod as E;
    use queue::AMQPMethod as Q;
    let names = match method {
        AMQPClass::Queue(Q::Declare(declare)) => vec![&mut declare.queue],
        AMQPClass::Queue(Q::Delete(delete)) => vec![&mut delete.queue],
        AMQPClass::Queue(Q::Bind(bind)) => vec![&mut bind.queue, &mut bind.exchange],
        AMQPClass::Queue(Q::Unbind(unbind)) => vec![&mut unbind.queue, &mut unbind.exchange],
        AMQPClass::Exchange(E::Declare(declare)) => vec![&mut declare.exchange],
        AMQPClass::Exchange(E::Delete(delete)) => vec![&mut delete.exchange],
        AMQPClass::Exchange(E::Bind(bind)) => vec![&mut bind.source, &mut bind.destination],
        AMQPClass::Exchange(E::Unbind(unbind)) => vec![&mut unbind.source, &mut unbind.destination],
        _ => return,
    };
    for name in names {
        *name = ShortString::truncated(name.as_str().replace(['\r', '\n'], ""));
    }
}

impl Channel {
    /// Returns the queue `name`, or for the empty name the queue that was declared last on this
    /// channel.
    pub(super) fn queue_name(&self, name: &ShortString) -> Result<String> {
        match name.as_str() {
            "" => {
                let missing = || Code::NotFound.error("no previously declared queue");
                self.last_queue.clone().ok_or_else(missing)
            }
            name => Ok(name.to_owned()),
        }
    }
}

impl Connection {
    /// Runs a synchronous `method` on the channel `number`. Returns the response to send, or `None`
    /// if the method has none or has sent it itself.
    pub(super) async fn call(
        &mut self,
        number: u16,
        mut method: AMQPClass,
    ) -> Result<Option<AMQPClass>> {
        strip_line_breaks(&mut method);
        let channel = open_channel(&mut self.channels, number)?;
        Ok(match method {
            AMQPClass::Basic(method) => {
                Box::pin(self.call_basic(number, method)).await?.map(AMQPClass::Basic)
            }
            AMQPClass::Queue(method) => {
                Box::pin(self.call_queue(number, method)).await?.map(AMQPClass::Queue)
            }
            AMQPClass::Exchange(method) => {
                Box::pin(self.call_exchange(method)).await?.map(AMQPClass::Exchange)
            }
            AMQPClass::Confirm(confirm::AMQPMethod::Select(select)) => {
                channel.published = channel.published.or(Some(0));
                let ok = confirm::AMQPMethod::SelectOk(confirm::SelectOk {});
                (!select.nowait).then_some(AMQPClass::Confirm(ok))
            }
            AMQPClass::Channel(channel::AMQPMethod::Flow(flow)) => {
                if !flow.active {
                    return Err(Error::unsupported("channel.flow with active=false").fatal());
                }
                let ok = channel::FlowOk { active: true };
                Some(AMQPClass::Channel(channel::AMQPMethod::FlowOk(ok)))
            }
            // A remnant of AMQP 0-8, which grants nothing.
            AMQPClass::Access(access::AMQPMethod::Request(_)) => {
                Some(AMQPClass::Access(access::AMQPMethod::RequestOk(access::RequestOk {})))
            }
            AMQPClass::Tx(_) => {
                return Err(Error::unsupported("transactions; use publisher confirms"));
            }
            _ => return Err(unexpected()),
        })
    }

    /// Runs a synchronous method of the class `basic` on the channel `number`. Returns the response
    /// to send, or `None` if the method has none or has sent it itself.
    async fn call_basic(
        &mut self,
        number: u16,
        method: basic::AMQPMethod,
    ) -> Result<Option<basic::AMQPMethod>> {
        use basic::AMQPMethod as M;
        let channel = open_channel(&mut self.channels, number)?;
        Ok(match method {
            M::Qos(qos) => {
                channel.set_prefetch(&qos, self.negotiated.adjusts_consumers);
                Some(M::QosOk(basic::QosOk {}))
            }
            M::Consume(consume) => {
                self.consume(number, &consume).await?;
                None
            }
            M::Cancel(cancel) => {
                let consumer_tag = short(cancel.consumer_tag.as_str());
                channel.cancel(std::slice::from_ref(&consumer_tag)).await;
                (!cancel.nowait).then_some(M::CancelOk(basic::CancelOk { consumer_tag }))
            }
            // Some clients respond to the broker's `basic.cancel`.
            M::CancelOk(_) => None,
            M::Get(get) => {
                let has_sent = self.get(number, &get).await?;
                if has_sent { None } else { Some(M::GetEmpty(basic::GetEmpty {})) }
            }
            M::Recover(recover) => {
                self.recover(number, recover.requeue)?;
                Some(M::RecoverOk(basic::RecoverOk {}))
            }
            M::RecoverAsync(recover) => {
                self.recover(number, recover.requeue)?;
                None
            }
            _ => return Err(unexpected()),
        })
    }

    /// Handles `basic.recover`, which requeues all unacknowledged messages of the channel `number`.
    fn recover(&mut self, number: u16, requeue: bool) -> Result<()> {
        if !requeue {
            return Err(Error::unsupported("basic.recover with requeue=false"));
        }
        self.settle(number, 0, true, &nack_disposition(true))
    }

    /// Runs a method of the class `queue`, and returns its response unless the client has set
    /// `nowait`.
    async fn call_queue(
        &mut self,
        number: u16,
        method: queue::AMQPMethod,
    ) -> Result<Option<queue::AMQPMethod>> {
        use queue::AMQPMethod as M;
        let channel = open_channel(&mut self.channels, number)?;
        let host = &self.host;
        let (nowait, reply) = match method {
            M::Declare(declare) => {
                let name = if declare.queue.is_empty() && !declare.passive {
                    host.server_name()?
                } else {
                    channel.queue_name(&declare.queue)?
                };
                let counts = host.declare_queue(&name, &declare).await?;
                let message_count = saturate(counts.ready);
                let consumer_count = saturate(counts.consumers);
                let ok = queue::DeclareOk { queue: short(&name), message_count, consumer_count };
                channel.last_queue = Some(name);
                (declare.nowait, M::DeclareOk(ok))
            }
            M::Bind(queue::Bind {
                queue: queue_name,
                exchange,
                routing_key,
                nowait,
                arguments,
            }) => {
                let name = channel.queue_name(&queue_name)?;
                let key = binding_key(&queue_name, &routing_key, &name);
                let source = exchange.as_str();
                let target = Target::Queue(&name);
                host.bind(&Route { source, target, key, arguments: &arguments }).await?;
                (nowait, M::BindOk(queue::BindOk {}))
            }
            M::Unbind(queue::Unbind { queue: queue_name, exchange, routing_key, arguments }) => {
                let name = channel.queue_name(&queue_name)?;
                let key = binding_key(&queue_name, &routing_key, &name);
                let source = exchange.as_str();
                let target = Target::Queue(&name);
                host.unbind(&Route { source, target, key, arguments: &arguments }).await?;
                (false, M::UnbindOk(queue::UnbindOk {}))
            }
            M::Purge(purge) => {
                let name = channel.queue_name(&purge.queue)?;
                let message_count = saturate(host.purge_queue(&name).await?);
                (purge.nowait, M::PurgeOk(queue::PurgeOk { message_count }))
            }
            M::Delete(delete) => {
                let name = channel.queue_name(&delete.queue)?;
                let only = RemoveIf { unused: delete.if_unused, empty: delete.if_empty };
                let message_count = saturate(host.delete_queue(&name, only).await?);
                (delete.nowait, M::DeleteOk(queue::DeleteOk { message_count }))
            }
            _ => return Err(unexpected()),
        };
        Ok((!nowait).then_some(reply))
    }

    /// Runs a method of the class `exchange`, and returns its response unless the client has set
    /// `nowait`.
    async fn call_exchange(
        &mut self,
        method: exchange::AMQPMethod,
    ) -> Result<Option<exchange::AMQPMethod>> {
        use exchange::AMQPMethod as M;
        let host = &mut self.host;
        let (nowait, reply) = match method {
            M::Declare(declare) => {
                host.declare_exchange(&declare).await?;
                (declare.nowait, M::DeclareOk(exchange::DeclareOk {}))
            }
            M::Delete(delete) => {
                host.delete_exchange(delete.exchange.as_str(), delete.if_unused).await?;
                (delete.nowait, M::DeleteOk(exchange::DeleteOk {}))
            }
            M::Bind(exchange::Bind { destination, source, routing_key, nowait, arguments }) => {
                let source = source.as_str();
                let key = routing_key.as_str();
                let target = Target::Exchange(destination.as_str());
                host.bind(&Route { source, target, key, arguments: &arguments }).await?;
                (nowait, M::BindOk(exchange::BindOk {}))
            }
            M::Unbind(exchange::Unbind { destination, source, routing_key, nowait, arguments }) => {
                let source = source.as_str();
                let key = routing_key.as_str();
                let target = Target::Exchange(destination.as_str());
                host.unbind(&Route { source, target, key, arguments: &arguments }).await?;
                (nowait, M::UnbindOk(exchange::UnbindOk {}))
            }
            _ => return Err(unexpected()),
        };
        Ok((!nowait).then_some(reply))
    }
}

/// Returns the routing key of a queue binding. That is `key`, unless the client has left both it
/// and the `queue` name empty. Then it is `resolved`, the name of the queue that was declared last
/// on the channel.
fn binding_key<'a>(queue: &ShortString, key: &'a ShortString, resolved: &'a str) -> &'a str {
    if queue.is_empty() && key.is_empty() { resolved } else { key.as_str() }
}
