//! Starts and cancels consumers, and fetches single messages.

use std::sync::Arc;

use amq_protocol::protocol::{AMQPClass, basic};
use amq_protocol::types::ShortString;
use logmill_service::{QueueSession, SessionRole};
use logmill_wire::ErrorCode;
use tokio::sync::watch;

use super::{Channel, Connection, open_channel};
use crate::consumer::{Consumer, Control, DeliveryOptions};
use crate::error::{Code, Result};
use crate::frame::check_name;
use crate::message::DIRECT_REPLY_TO;
use crate::short_string::short;
use crate::topology::{is_quorum, requeue_position, saturate, unique_name};
use crate::{arguments, limits};

/// A connection's handle on a running consumer.
pub(super) struct Subscription {
    /// Changes the consumer's prefetch count or cancels it. Closes once the consumer has stopped.
    control: watch::Sender<Control>,
    session: Arc<QueueSession>,
}

/// How the task of a consumer has ended.
pub(super) struct ConsumerExit {
    channel: u16,
    tag: ShortString,
    /// `Ok` if the consumer was canceled, or its queue was deleted.
    result: Result<()>,
}

impl Channel {
    /// Cancels the running consumers that have one of these `tags`, and returns once they deliver
    /// nothing more. Their deliveries can still be settled.
    pub(super) async fn cancel(&mut self, tags: &[ShortString]) {
        let canceled = Vec::from_iter(tags.iter().filter_map(|tag| self.unsubscribe(tag)));
        for subscription in &canceled {
            subscription.control.send_modify(|control| control.is_canceled = true);
        }
        for subscription in &canceled {
            subscription.control.closed().await;
        }
        // A queue scans all its sessions whenever it finds that some have changed. This loop does
        // not wait, so that thousands of consumers cause a few scans instead of one each.
        for subscription in canceled {
            subscription.session.make_passive();
        }
    }

    /// Removes the consumer `tag` from the channel's running consumers, and as its direct reply-to
    /// consumer, without stopping its task.
    fn unsubscribe(&mut self, tag: &ShortString) -> Option<Subscription> {
        self.replies.take_if(|(consumer, _)| *consumer == *tag);
        self.subscriptions.remove(tag)
    }

    /// Applies `basic.qos`. As in RabbitMQ, a global prefetch count is shared by the channel's
    /// consumers, and a per-consumer count applies to consumers that start later. With
    /// `adjusts_consumers`, the latter also applies to running consumers.
    pub(super) fn set_prefetch(&mut self, qos: &basic::Qos, adjusts_consumers: bool) {
        if qos.global {
            self.sender.unacked.send_modify(|unacked| unacked.prefetch = qos.prefetch_count);
        } else {
            self.prefetch = qos.prefetch_count;
        }
        for subscription in self.subscriptions.values() {
            // Any change makes the consumer read both limits again.
            subscription.control.send_if_modified(|control| {
                if !qos.global && adjusts_consumers {
                    control.prefetch = qos.prefetch_count;
                }
                qos.global || adjusts_consumers
            });
        }
    }
}

impl Connection {
    /// Handles `basic.consume`, which starts a consumer. This sends `consume-ok` itself, because
    /// that must precede the first delivery.
    pub(super) async fn consume(&mut self, number: u16, consume: &basic::Consume) -> Result<()> {
        check_name("a consumer tag", consume.consumer_tag.as_str())?;
        let timeout = arguments::consumer_timeout(&consume.arguments)?;
        let max = limits::CONSUMERS_MAX;
        if self.channels.values().map(|channel| channel.subscriptions.len()).sum::<usize>() >= max {
            return Err(Code::NotAllowed.error(format!("a connection may have {max} consumers")));
        }

        let channel = open_channel(&mut self.channels, number)?;
        let tag = match consume.consumer_tag.as_str() {
            "" => short(&unique_name("amq.ctag-")?),
            tag => short(tag),
        };
        if channel.subscriptions.contains_key(&tag) {
            return Err(Code::NotAllowed.error(format!("attempt to reuse consumer tag '{tag}'")));
        }

        let mut queue = channel.queue_name(&consume.queue)?;
        if queue == DIRECT_REPLY_TO {
            if !consume.no_ack {
                return Err(Code::PreconditionFailed.error("reply consumer cannot acknowledge"));
            }
            if channel.replies.is_some() {
                return Err(Code::PreconditionFailed.error("reply consumer already set"));
            }
            queue = self.host.create_reply_queue().await?;
            channel.replies = Some((tag.clone(), queue.clone()));
        }

        let state = self.host.queue(&queue).await?;
        let options = DeliveryOptions {
            no_ack: consume.no_ack,
            is_quorum: is_quorum(&state),
            timeout: timeout
                .or_else(|| arguments::queue_consumer_timeout(&state.settings.annotations)),
        };
        let position = requeue_position(&state);
        drop(state);

        let role = if consume.exclusive { SessionRole::Exclusive } else { SessionRole::Consumer };
        let session = Arc::new(self.host.open_session(&queue, role).await?);
        session.set_retry_position(position);
        // The client may publish before the consumer first runs.
        session.set_credit(channel.sender.credit(channel.prefetch, consume.no_ack));
        if !consume.nowait {
            let ok = basic::AMQPMethod::ConsumeOk(basic::ConsumeOk { consumer_tag: tag.clone() });
            self.send_buffer.method(number, AMQPClass::Basic(ok));
        }

        let (control_sender, control) =
            watch::channel(Control { prefetch: channel.prefetch, is_canceled: false });
        let subscription = Subscription { control: control_sender, session: Arc::clone(&session) };
        channel.subscriptions.insert(tag.clone(), subscription);
        let sender = channel.sender.clone();
        let mut consumer = Consumer { tag: tag.clone(), options, session, sender, control };
        self.consumers.spawn(async move {
            let result = Box::pin(consumer.run()).await;
            // Logged here, because the connection ignores the result of a canceled consumer. A
            // forced close stops all consumers, and is logged once for the connection.
            if let Err(error) = &result
                && error.code != Code::ConnectionForced
            {
                let queue = consumer.session.queue_name();
                tracing::warn!(%queue, %error, "an AMQP consumer failed");
            }
            drop(consumer);
            ConsumerExit { channel: number, tag, result }
        });
        Ok(())
    }

    /// Cancels all consumers of the channel `number`, and waits until they have stopped.
    pub(super) async fn cancel_all(&mut self, number: u16) {
        let Some(channel) = self.channels.get_mut(&number) else { return };
        let tags: Vec<ShortString> = channel.subscriptions.keys().cloned().collect();
        channel.cancel(&tags).await;
    }

    /// Handles the end of a consumer's task. Unless the client has canceled the consumer, this
    /// reports its end to the client, with `basic.cancel` or by closing its channel.
    pub(super) fn handle_consumer_exit(&mut self, exit: ConsumerExit) {
        let ConsumerExit { channel: number, tag, result } = exit;
        let Some(channel) = self.channels.get_mut(&number) else { return };
        // The tag may belong to a later consumer by now.
        if !channel.subscriptions.get(&tag).is_some_and(|found| found.control.is_closed()) {
            return;
        }

        channel.unsubscribe(&tag);
        match result {
            Ok(()) if self.negotiated.accepts_cancel => {
                let cancel = basic::Cancel { consumer_tag: tag, nowait: true };
                self.send_buffer
                    .method(number, AMQPClass::Basic(basic::AMQPMethod::Cancel(cancel)));
            }
            Ok(()) => {}
            Err(error) => self.fail(number, error),
        }
    }

    /// Handles `basic.get`: sends the queue's next message with `get-ok`. Returns `false`, and
    /// sends nothing, if the queue has none.
    pub(super) async fn get(&mut self, number: u16, get: &basic::Get) -> Result<bool> {
        let channel = open_channel(&mut self.channels, number)?;
        let queue = channel.queue_name(&get.queue)?;

        // Messages that share a session can be settled in one commit.
        let last = channel.fetching.take().filter(|(name, _)| *name == queue);
        let mut reused = None;
        if let Some(session) = last.and_then(|(_, session)| session.upgrade()) {
            match session.receive_one().await {
                // The name may belong to a later queue by now.
                Err(fault) if fault.code == ErrorCode::UnknownDeployment => {}
                polled => reused = Some((polled?, session)),
            }
        }

        let (polled, session) = if let Some(reused) = reused {
            reused
        } else {
            let session = Arc::new(self.host.open_session(&queue, SessionRole::Passive).await?);
            (session.receive_one().await?, session)
        };
        channel.fetching = Some((queue.clone(), Arc::downgrade(&session)));
        let Some(fetched) = polled.records.first() else { return Ok(false) };

        let state = self.host.queue(&queue).await?;
        session.set_retry_position(requeue_position(&state));
        let options = DeliveryOptions {
            no_ack: get.no_ack,
            is_quorum: is_quorum(&state),
            timeout: arguments::queue_consumer_timeout(&state.settings.annotations),
        };
        let remaining = saturate(state.ready);
        channel.sender.send_fetched(session, fetched, options, remaining).await?;
        Ok(true)
    }
}
