//! Control streams: one request, one response.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use logmill_console::describe;
use logmill_engine::{CommittedOffset, Committer, Engine, Error};
use logmill_model::{
    DeploymentName, GroupName, LimitsChange, MoveStep, Offset, PolicyChange, ReplayDescription,
    ShardId, TopicName, TopicPartition,
};
use logmill_wire::{ErrorCode, Fault, Message, Request, Response, limits, ops};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::debug;

use super::schedules::schedules;
use super::{lists, queue, tokens};
use crate::broker::{Client, Session};
use crate::limits::{LARGE_ANSWER_BYTES, SLOW_REQUEST_NICENESS};
use crate::stream::FrameWriter;
use crate::{events, fault, metrics};

pub(crate) async fn control(client: &Arc<Client>, bytes: &[u8], writer: FrameWriter) {
    let read = Request::from_bytes(bytes).and_then(|it| Ok((it, Operation::from_bytes(bytes)?.op)));
    let (request, operation) = match read {
        Ok(read) => read,
        Err(error) => return writer.refuse(fault::of_wire(&error)).await,
    };
    metrics::request(operation.clone());
    if let Err(fault) = check(client, &request) {
        return writer.refuse(fault).await;
    }
    let request = match request {
        Request::QueuePoll(ops::QueuePoll(poll)) => {
            return queue::poll(client, *poll, writer).await;
        }
        request => request,
    };
    let is_slow = is_slow(&request);
    let permits = match is_slow {
        true => Some(&client.slow_request),
        false => is_large(&request).then_some(&client.large_answers),
    };
    // Until the client has received the answer.
    let _permit = match permits {
        Some(permits) => Some(permits.acquire().await.expect("this semaphore is never closed")),
        None => None,
    };
    let answer = answer_checked(&client.session, request);
    let answer = match is_slow {
        true => match client.while_connected(answer).await {
            Some(answer) => answer,
            None => return,
        },
        false => answer.await,
    };
    match answer {
        Ok(response) => {
            debug!(operation, "answered");
            let _ = reply(client, &response, writer).await;
        }
        Err(fault) => {
            debug!(operation, error = fault.text, "refused");
            writer.refuse(fault).await;
        }
    }
}

/// Answers a request of somebody who isn't connected with our protocol.
pub(crate) async fn answer(session: &Arc<Session>, request: Request) -> Result<Response, Fault> {
    check(session, &request)?;
    answer_checked(session, request).await
}

async fn answer_checked(session: &Arc<Session>, request: Request) -> Result<Response, Fault> {
    let event = describe(&request);
    let is_deploy = matches!(request, Request::ModuleDeploy(_));
    // What it says comes from this broker, not from the log.
    let is_of_log = !matches!(request, Request::ClusterStatus(ops::ClusterStatus));
    let answer = match is_slow(&request) {
        true => handle_apart(session, request).await,
        false => handle(session, request).await,
    };
    let engine = session.engine();
    let confirmed = if is_of_log { engine.confirm().await } else { Ok(()) };
    let answer = confirmed.and(answer);
    if let (Some(event), Ok(response)) = (event, &answer) {
        let event = match response {
            Response::Deployed(it) if is_deploy => format!("{event}: version {}", it.version),
            _ => event,
        };
        events::add(Some(session.access.name()), event);
    }
    answer.map_err(|error| fault::of_engine(&engine.located(error)))
}

/// Checks who asks, and whether this shard can answer.
fn check(session: &Session, request: &Request) -> Result<(), Fault> {
    let engine = session.engine();
    session.access.check(engine, request)?;
    match is_of_first_shard(request) {
        true => engine.require_first_shard().map_err(|error| fault::of_engine(&error)),
        false => Ok(()),
    }
}

/// Whether a request reads much from the disk.
fn is_slow(request: &Request) -> bool {
    use Request as R;
    matches!(request, R::Trace(_) | R::TraceOf(_) | R::DlqLs(_) | R::ModuleState(_))
}

/// Whether a request is about groups or tokens, which one shard of a cluster keeps for all.
fn is_of_first_shard(request: &Request) -> bool {
    use Request as R;
    matches!(
        request,
        R::GroupPoll(_)
            | R::GroupCommit(_)
            | R::GroupLeave(_)
            | R::GroupLs(ops::GroupLs)
            | R::GroupDescribe(_)
            | R::GroupReset(_)
            | R::GroupDelete(_)
            | R::TokenCreate(_)
            | R::TokenLs(ops::TokenLs)
            | R::TokenRevoke(_)
    )
}

/// Whether the answer may take megabytes.
fn is_large(request: &Request) -> bool {
    use Request as R;
    matches!(
        request,
        R::TopicLs(ops::TopicLs)
            | R::TopicDescribe(_)
            | R::ModuleLs(ops::ModuleLs)
            | R::Status(ops::Status)
            | R::ReplayLs(ops::ReplayLs)
            | R::GroupLs(ops::GroupLs)
    )
}

/// Sends a response. False if the client doesn't get it.
pub(super) async fn reply(client: &Client, response: &Response, mut writer: FrameWriter) -> bool {
    let bytes = match response.to_bytes() {
        Ok(bytes) => bytes,
        Err(error) => {
            let fault = Fault::new(ErrorCode::Internal, error.to_string());
            writer.refuse(fault).await;
            return false;
        }
    };
    let mut memory = client.answers.permit();
    if bytes.len() > LARGE_ANSWER_BYTES && !memory.try_grow(bytes.len(), 0) {
        let text = "clients have not received too many large answers; try again later";
        writer.refuse(Fault::new(ErrorCode::Overloaded, text)).await;
        return false;
    }
    let is_sent = writer.reply_bytes(bytes).await.is_ok();
    if is_sent {
        writer.finish().await;
    }
    is_sent
}

/// Handles a slow request on a thread of its own with a low priority, as long as the client waits for it.
async fn handle_apart(session: &Arc<Session>, request: Request) -> Result<Response, Error> {
    let permit = Arc::clone(&session.broker.slow_requests).acquire_owned().await;
    let (session, runtime) = (Arc::clone(session), Handle::current());
    let (mut answer, answered) = oneshot::channel();
    let work = move || {
        let _permit = permit;
        // If this fails, the request only competes with others.
        let _ = rustix::process::nice(SLOW_REQUEST_NICENESS);
        runtime.block_on(async {
            tokio::select! {
                done = handle(&session, request) => drop(answer.send(done)),
                () = answer.closed() => {}
            }
        });
    };
    let started = thread::Builder::new().name("request".to_owned()).spawn(work);
    started.map_err(|source| Error::Io { what: "can't start a thread".to_owned(), source })?;
    answered.await.map_err(|_| Error::ShuttingDown)?
}

/// Returns when the changes of the request are durable.
async fn handle(session: &Session, request: Request) -> Result<Response, Error> {
    use {Request as R, Response as A};
    let engine = session.engine();
    let principal = &session.access.principal();
    Ok(match request {
        R::TopicCreate(ops::TopicCreate { topic, partitions, policy, shard }) => {
            A::Topic(engine.create_topic_in(shard, &topic, partitions, policy).await?)
        }
        R::TopicAlter(ops::TopicAlter {
            topic,
            change,
            partitions,
            accepts_moved_keys,
            confirmed,
        }) => {
            // First, because partitions cannot be removed.
            engine.check_policy_change(&topic, &change, confirmed).await?;
            alter(engine, &topic, &change, partitions, accepts_moved_keys).await?
        }
        R::TopicWebhook(ops::TopicWebhook { topic, webhook, confirmed }) => {
            A::Topic(engine.set_webhook(&topic, webhook, confirmed).await?)
        }
        R::TopicMove(ops::TopicMove { topic, shard, step }) => {
            step_of(engine, &topic, shard, step).await?
        }
        R::TopicLs(ops::TopicLs) => lists::topics(session).await?,
        R::TopicDescribe(ops::TopicDescribe { topic }) => A::Topic(engine.topic(&topic)?),
        R::TopicDelete(ops::TopicDelete { topic }) => done(engine.delete_topic(&topic).await?),
        R::ProducerRegister(ops::ProducerRegister { name }) => {
            A::Producer(engine.register_producer(name).await?)
        }
        R::Status(ops::Status) => lists::status(session).await?,
        R::Backup(ops::Backup { to }) => A::Backup(engine.backup(to.into()).await?),
        R::ClockAccept(ops::ClockAccept) => done(engine.accept_clock().await?),
        R::ModuleDeploy(ops::ModuleDeploy(deploy)) => {
            A::Deployed(engine.deploy(principal, *deploy).await?)
        }
        R::ModuleLs(ops::ModuleLs) => lists::deployments(session).await?,
        R::ModuleDescribe(ops::ModuleDescribe { name }) => {
            A::Deployment(Box::new(engine.describe_deployment(&name)?))
        }
        R::ModulePause(ops::ModulePause { name }) => done(engine.pause(&name).await?),
        R::ModuleResume(ops::ModuleResume { name, skip_lost }) => {
            resume(engine, &name, skip_lost).await?
        }
        R::ModuleVersions(ops::ModuleVersions { name }) => A::Versions(engine.versions(&name)?),
        R::ModuleDiff(ops::ModuleDiff { name, from, to }) => {
            A::Changes(engine.compare_versions(&name, from, to)?)
        }
        R::ModuleRollback(ops::ModuleRollback { name, to, confirmed }) => {
            A::Deployed(engine.rollback(principal, &name, to, confirmed).await?)
        }
        R::ModuleLimits(ops::ModuleLimits { name, memory_bytes, deadline_ms, max_state_bytes }) => {
            let change = LimitsChange { memory_bytes, deadline_ms, max_state_bytes };
            A::Limits(engine.set_limits(&name, change).await?)
        }
        R::ModuleReset(ops::ModuleReset(reset)) => A::Moved(engine.reset(reset).await?),
        R::Trace(ops::Trace { topic, partition, offset }) => A::Trace(
            session.access.redact_trace(engine, engine.trace(&topic, partition, offset).await?),
        ),
        R::TraceOf(ops::TraceOf(query)) => A::Decisions(engine.decisions(&query).await?),
        R::ReplayStart(ops::ReplayStart(request)) => {
            replay(engine.replay(principal, request).await?)
        }
        R::ReplayLs(ops::ReplayLs) => lists::replays(session),
        R::ReplayShow(ops::ReplayShow { replay: id, examples }) => {
            replay(session.access.redact_replay(engine.describe_replay(id, examples)?))
        }
        R::ReplaySet(ops::ReplaySet { replay: id, state }) => {
            replay(engine.change_replay(id, state).await?)
        }
        R::ModuleDelete(ops::ModuleDelete { name }) => done(engine.delete_deployment(&name).await?),
        R::ModuleState(ops::ModuleState(query)) => A::State(engine.module_state(&query).await?),
        R::ModuleLogs(ops::ModuleLogs { name, after, max, wait_ms }) => {
            module_logs(session, &name, after, max, wait_ms).await?
        }
        R::GroupPoll(ops::GroupPoll(poll)) => A::Assignment(engine.poll_group(&poll).await?),
        R::GroupCommit(ops::GroupCommit { group, member, offsets }) => {
            commit(engine, group, member, offsets).await?
        }
        R::GroupLeave(ops::GroupLeave { group, member }) => {
            done(engine.leave_group(&group, &member)?)
        }
        R::GroupLs(ops::GroupLs) => lists::groups(session).await?,
        R::GroupDescribe(ops::GroupDescribe { group }) => A::Group(engine.group(&group).await?),
        R::GroupReset(ops::GroupReset(reset)) => A::MovedOffsets(engine.reset_group(&reset).await?),
        R::GroupDelete(ops::GroupDelete { group }) => {
            done(engine.delete_group(&group, None).await?)
        }
        R::TokenCreate(ops::TokenCreate { name, rights, lasts_ms, aws, replace }) => {
            tokens::create(engine, name, rights, lasts_ms, aws, replace).await?
        }
        R::TokenLs(ops::TokenLs) => A::Tokens(engine.tokens()),
        R::ClusterStatus(ops::ClusterStatus) => A::Cluster(session.broker.describe_cluster()?),
        R::TokenRevoke(ops::TokenRevoke { name }) => done(engine.revoke_token(&name).await?),
        R::WebhookCreate(ops::WebhookCreate(webhook)) => {
            A::Webhook(engine.create_webhook(principal, *webhook).await?)
        }
        R::WebhookRotate(ops::WebhookRotate { name }) => {
            A::Webhook(engine.rotate_webhook(principal, name).await?)
        }
        R::DlqLs(ops::DlqLs { name, partition, from, to, max }) => {
            A::DeadLetters(engine.dead_letters(&name, partition, from..end(to), max).await?)
        }
        R::DlqRedrive(ops::DlqRedrive { name, partition, offsets, dry_run }) => {
            A::Marked(engine.redrive(&name, partition, &offsets, dry_run).await?)
        }
        R::DlqPurge(ops::DlqPurge { name, partition, offsets }) => {
            purge(engine, name, partition, offsets).await?
        }
        of_time => schedules(session, of_time).await?,
    })
}

/// The end of a range, which may be open.
fn end(to: Option<Offset>) -> Offset {
    to.unwrap_or(Offset(u64::MAX))
}

async fn purge(
    engine: &Engine,
    name: DeploymentName,
    partition: u32,
    offsets: Vec<Offset>,
) -> Result<Response, Error> {
    Ok(Response::Marked(engine.purge_letters(&name, partition, &offsets).await?))
}

async fn alter(
    engine: &Engine,
    topic: &TopicName,
    change: &PolicyChange,
    partitions: Option<u32>,
    accepts_moved_keys: bool,
) -> Result<Response, Error> {
    if let Some(partitions) = partitions {
        engine.add_partitions(topic, partitions, accepts_moved_keys).await?;
    }
    Ok(Response::Topic(engine.alter_topic(topic, change).await?))
}

/// Takes a step of moving a topic.
async fn step_of(
    engine: &Engine,
    topic: &TopicName,
    shard: ShardId,
    step: MoveStep,
) -> Result<Response, Error> {
    Ok(Response::Topic(engine.move_topic(topic, shard, step).await?))
}

async fn resume(
    engine: &Engine,
    name: &DeploymentName,
    skip_lost: bool,
) -> Result<Response, Error> {
    Ok(match skip_lost {
        false => done(engine.resume(name).await?),
        true => Response::Skipped(engine.resume_skipping_lost(name).await?),
    })
}

async fn commit(
    engine: &Engine,
    group: GroupName,
    member: Option<String>,
    offsets: Vec<(TopicPartition, Offset)>,
) -> Result<Response, Error> {
    let committed = |(partition, offset)| {
        let metadata = String::new();
        CommittedOffset { partition, offset: Some(offset), metadata }
    };
    let offsets = offsets.into_iter().map(committed).collect();
    Ok(done(engine.commit_offsets(&group, Committer::Member(member.as_deref()), offsets).await?))
}

fn replay(description: ReplayDescription) -> Response {
    Response::Replay(Box::new(description))
}

fn done((): ()) -> Response {
    Response::Done
}

/// Lines of a deployment's log. Waits for new ones if there are none.
async fn module_logs(
    session: &Session,
    name: &DeploymentName,
    after: Option<u64>,
    max: u32,
    wait_ms: u64,
) -> Result<Response, Error> {
    let max = max.min(limits::LOG_LINES_MAX) as usize;
    let lines = session.engine().module_log(name, after, max, false).await?;
    if !lines.is_empty() || wait_ms == 0 || max == 0 {
        return Ok(Response::Log(lines));
    }
    let wait = Duration::from_millis(wait_ms.min(limits::LOG_WAIT_MS_MAX));
    let written = timeout(wait, session.engine().module_log(name, after, max, true));
    tokio::select! {
        () = session.broker.stopping() => Err(Error::ShuttingDown),
        written = written => written.unwrap_or(Ok(Vec::new())).map(Response::Log),
    }
}

/// The name of a request, which metrics and logs show.
#[derive(Serialize, Deserialize)]
struct Operation {
    op: String,
}

impl Message for Operation {
    const NAME: &'static str = Request::NAME;
    const BYTES_MAX: usize = Request::BYTES_MAX;
}
