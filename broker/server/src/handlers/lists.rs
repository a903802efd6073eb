//! Lists of what a client may know of.

use logmill_engine::{Engine, Error};
use logmill_wire::Response;
use tokio::runtime::Handle;

use crate::broker::Session;

/// The topics that the client may know of.
pub(super) async fn topics(session: &Session) -> Result<Response, Error> {
    let access = session.access.clone();
    let visible = move |engine: &Engine| {
        let mut topics = engine.topics();
        topics.retain(|topic| access.sees(&topic.name));
        Response::Topics(topics)
    };
    describe_all(session, visible).await
}

/// The deployments that the client may know of.
pub(super) async fn deployments(session: &Session) -> Result<Response, Error> {
    let access = session.access.clone();
    let visible = move |engine: &Engine| {
        let mut deployments = engine.describe_deployments();
        deployments.retain(|it| access.sees_deployment(engine, &it.name));
        Response::Deployments(deployments)
    };
    describe_all(session, visible).await
}

pub(super) fn replays(session: &Session) -> Response {
    let mut replays = session.engine().describe_replays();
    let principal = session.access.principal();
    replays.retain(|replay| session.engine().authorize_replay(&principal, replay.replay).is_ok());
    Response::Replays(replays)
}

/// The groups of topics that the client may consume.
pub(super) async fn groups(session: &Session) -> Result<Response, Error> {
    let mut groups = Vec::new();
    for name in session.engine().group_names() {
        match session.engine().group(&name).await {
            Ok(group) => groups.push(group),
            // It was deleted meanwhile.
            Err(Error::UnknownGroup(_)) => {}
            Err(error) => return Err(error),
        }
    }
    groups.retain(|it| it.partitions.iter().all(|it| session.access.sees(&it.topic)));
    Ok(Response::Groups(groups))
}

/// The broker's status.
pub(super) async fn status(session: &Session) -> Result<Response, Error> {
    // Called on a blocking thread.
    let status =
        |engine: &Engine| Response::Status(Box::new(Handle::current().block_on(engine.status())));
    describe_all(session, status).await
}

/// Describes everything of one kind. With millions of partitions this takes seconds and much memory,
/// so it runs on a blocking thread, and only once at a time.
async fn describe_all(
    session: &Session,
    describe: impl FnOnce(&Engine) -> Response + Send + 'static,
) -> Result<Response, Error> {
    let _permit = session.broker.listing.acquire().await.expect("this semaphore is never closed");
    let engine = session.engine().clone();
    let described = tokio::task::spawn_blocking(move || describe(&engine)).await;
    described.map_err(|_| Error::ShuttingDown)
}
