//! Pages for consumer groups and queues: members, assignments and lag.

use std::collections::HashSet;

use askama::Template;
use axum::extract::Path;
use axum::routing::get;
use axum::{Extension, Form, Router};
use logmill_model::{GroupName, StartPosition, Timestamp, TopicName};
use logmill_wire::{GroupDescription, GroupReset, ops};
use serde::Deserialize;

use crate::broker::BrokerExt;
use crate::confirm::{self, Confirm};
use crate::layout::{Frame, Page, done, render};
use crate::paging::{Address, Pager};
use crate::{ErrorResponse, deployments, form, text};

/// The maximum number of partitions that a group's page shows at once.
const PARTITIONS_SHOWN: usize = 100;

pub(crate) fn routes() -> Router {
    Router::new().route("/groups", get(list)).route("/groups/{name}", get(show).post(reset))
}

#[derive(Template)]
#[template(path = "groups.html")]
struct List {
    frame: Frame,
    groups: Vec<GroupDescription>,
    /// The table rows of the queues.
    deployments: Vec<deployments::Row>,
}

async fn list(Extension(broker): BrokerExt) -> Page {
    let queues = broker.call_all(ops::QueueLs).await?;
    let groups = if broker.has_groups() { broker.call(ops::GroupLs).await? } else { Vec::new() };
    let mut deployments = deployments::rows(&queues, &broker.history(None).await);

    // A worker sees its queues, but their pages require the right to manage them.
    let managed = broker.call_all(ops::ModuleLs).await?;
    let managed: HashSet<_> = managed.iter().map(|deployment| deployment.name.as_str()).collect();
    for row in &mut deployments {
        row.is_linked = managed.contains(row.name.as_str());
    }
    let frame = Frame::new(&*broker, "/groups", "Groups and queues");
    render(&List { frame, groups, deployments })
}

#[derive(Template)]
#[template(path = "group.html")]
struct Show {
    frame: Frame,
    group: GroupDescription,
    pager: Pager,
}

async fn show(Extension(broker): BrokerExt, Path(name): Path<String>, address: Address) -> Page {
    let group: GroupName = name.parse()?;
    let mut group = broker.call(ops::GroupDescribe { group }).await?;
    group.partitions.sort_by_key(|partition| std::cmp::Reverse(partition.lag));
    let pager = address.slice("page", &mut group.partitions, PARTITIONS_SHOWN)?;
    render(&Show { frame: Frame::new(&*broker, "/groups", name), group, pager })
}

/// The form that resets a group's offsets in one topic.
#[derive(Deserialize)]
struct Reset {
    topic: String,
    /// The position to reset to, such as `earliest` or a time.
    to: String,
    /// The impacts that the user has confirmed, as JSON. `None` in the first submission.
    accepted: Option<String>,
}

/// Converts a position that moves with time into the one that it means `now`. A reset then skips no
/// records that arrive while the user reads its confirmation.
fn fixed(position: StartPosition, now: Timestamp) -> StartPosition {
    match position {
        StartPosition::Latest => StartPosition::Time(now),
        StartPosition::Ago(ms) => StartPosition::Time(now.minus_ms(ms)),
        StartPosition::Earliest | StartPosition::Offset(_) | StartPosition::Time(_) => position,
    }
}

/// Resets a group's offsets, or shows a confirmation page if that has impacts which the user has
/// not accepted yet.
async fn reset(
    Extension(broker): BrokerExt,
    Path(name): Path<String>,
    Form(reset): Form<Reset>,
) -> Page {
    let group: GroupName = name.parse()?;
    let to =
        form::position(&reset.to)?.ok_or_else(|| ErrorResponse::bad("position is required"))?;
    let confirmed_to = fixed(to, broker.now());
    let topic: TopicName = reset.topic.parse()?;
    let mode = confirm::mode(reset.accepted.as_deref())?;
    let path = format!("/groups/{}", text::encoded(&name));

    let request = GroupReset { group, topic, partition: None, to, mode };
    let moved = match broker.call(ops::GroupReset(request)).await {
        Err(ErrorResponse { impacts, .. }) if !impacts.is_empty() => {
            return render(&Confirm {
                frame: Frame::new(&*broker, "/groups", "Confirm reset"),
                question: format!("Reset {name} to {confirmed_to}?"),
                impacts,
                action: path.clone(),
                fields: vec![("topic", reset.topic), ("to", confirmed_to.to_string())],
                back: path,
            });
        }
        result => result?,
    };

    let moved = text::counted(&(moved.len() as u64), "partition");
    done(&path, &format!("Reset {moved} of {name} to {to}."))
}
