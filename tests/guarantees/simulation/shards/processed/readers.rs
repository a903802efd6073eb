//! Groups that subscribe to a topic that removes processed records, but never commit.
//!
//! Another group processes each record at once, and is the only reader of a second topic. Once that is empty, the
//! broker has also decided on the first, so the start of that is exact.

use bytes::Bytes;
use logmill_engine::{Join, Principal};
use logmill_model::{GroupName, StartPosition, TopicPolicy};
use logmill_tests::DEADLINE;
use logmill_wire::GroupPoll;
use logmill_wire::Mode;

use super::{SEEDS, engine, move_group, produce};
use crate::shards::events::{Events, cover};
use crate::shards::{Driver, drive, topic};
use crate::violation::{Checked, ensure};

/// The first are the names of the groups: that one alone has retained records after a restart had ended its member.
const EVENTS: [&str; 6] = [
    "native",
    "kafka",
    "retained after a crash",
    "retained after a shutdown",
    "retained while idle",
    "removed after a deletion",
];
const STEPS: usize = 20;
const TOPICS: [&str; 2] = ["t", "witness"];
/// A Kafka member's subscription to the first topic.
const SUBSCRIPTION: &[u8] = b"\0\0\0\0\0\x01\0\x01t";
const DAY_MS: u64 = 24 * 3_600_000;
const WAIT_DAYS: [u64; 2] = [14, 17];
/// The time after which a group counts as idle.
const IDLE_DAYS: u64 = 30;
/// How often the broker looks for idle groups.
const IDLE_CHECK_MS: u64 = 600_000;

/// A group that exists.
#[derive(Debug, Clone, Copy)]
struct Reader {
    /// The time since it last had a member.
    idle_days: u64,
    /// The event that it covers if it retains records, unless its last member has left by itself.
    restart: Option<&'static str>,
}

fn group(at: usize) -> GroupName {
    EVENTS[at].parse().unwrap()
}

pub(crate) fn run() -> Result<(), String> {
    cover("groups without offsets", SEEDS, &EVENTS, |seed, events| {
        drive(seed, 1, async |driver: &mut Driver| Box::pin(scenario(driver, events)).await)
    })
}

async fn scenario(driver: &mut Driver, events: &mut Events) -> Checked {
    driver.start_all().await?;
    for name in TOPICS {
        let policy = TopicPolicy { remove_processed: true, ..TopicPolicy::default() };
        Box::pin(engine(driver).topics().create(&topic(name), 1, policy)).await?;
    }
    let mut readers = [None::<Reader>; 2];
    let mut start = 0;
    for _ in 0..STEPS {
        let at = usize::from(driver.rng.once_in(2));
        let what = driver.pick(&["join", "join", "wait", "wait", "wait", "delete", "crash"]);
        driver.history.push(format!("{what} {} of {readers:?}", EVENTS[at]));
        let was_retained = readers.iter().any(Option::is_some);
        match what {
            "join" => {
                let restart = Box::pin(subscribe(driver, at)).await?;
                readers[at] = Some(Reader { idle_days: 0, restart });
            }
            "wait" => Box::pin(wait(driver, &mut readers)).await,
            "delete" if readers[at].take().is_some() => {
                driver
                    .response(Box::pin(engine(driver).groups().delete(&group(at), &Mode::Force)))
                    .await??;
            }
            _ => Box::pin(driver.restart()).await?,
        }
        let is_retained = readers.iter().any(Option::is_some);
        let (found, end) = Box::pin(process(driver, is_retained)).await?;
        match readers {
            [None, None] => {
                start = end;
                if was_retained {
                    events.count("removed after a deletion");
                }
            }
            [Some(only), None] => count(events, 0, only),
            [None, Some(only)] => count(events, 1, only),
            _ => {}
        }
        let rule = "a group without offsets retains records until it is deleted";
        ensure!(found == start, rule, "the start is {found} instead of {start}: {readers:?}");
    }
    Ok(())
}

fn count(events: &mut Events, at: usize, only: Reader) {
    if let Some(restart) = only.restart {
        events.count(EVENTS[at]);
        events.count(restart);
    }
    if only.idle_days > IDLE_DAYS {
        events.count("retained while idle");
    }
}

/// Adds a member and ends it. Returns the event for a restart right after its first response.
async fn subscribe(driver: &mut Driver, at: usize) -> Checked<Option<&'static str>> {
    let ending = driver.pick(&[None, Some(EVENTS[2]), Some(EVENTS[3])]);
    let engine = engine(driver);
    let (groups, name) = (engine.groups(), group(at));
    let mut kafka_member = None;
    if EVENTS[at] == "native" {
        let poll = GroupPoll {
            group: name.clone(),
            // A member that has left cannot return.
            member: format!("member-{}", driver.history.len()),
            client: "client".to_owned(),
            topics: vec![topic(TOPICS[0])],
            owned: Vec::new(),
            wait_ms: 0,
        };
        driver.response(Box::pin(groups.poll(&Principal::Operator, &poll))).await??;
        if ending.is_none() {
            driver.response(Box::pin(groups.leave(&name, &poll.member))).await??;
        }
    } else {
        let join = Join {
            principal: Principal::Operator,
            member: String::new(),
            instance: None,
            client: "client".to_owned(),
            host: [127, 0, 0, 1].into(),
            protocol_type: "consumer".to_owned(),
            protocols: vec![("range".to_owned(), Bytes::from_static(SUBSCRIPTION))],
            session: DEADLINE,
            rebalance: DEADLINE,
            requires_member_id: false,
        };
        let joined = driver.response(Box::pin(groups.join(&name, join))).await??;
        kafka_member = Some(joined.member);
    }
    drop(engine);
    if ending == Some(EVENTS[2]) {
        Box::pin(driver.restart()).await?;
    } else if ending.is_some() {
        driver.history.push("shut down".to_owned());
        Box::pin(driver.runs[0].take().unwrap().shut_down()).await?;
        driver.machines[0].storage.restart();
        driver.start_all().await?;
    }
    if let Some(member) = kafka_member {
        let (engine, members) = (self::engine(driver), [(member.as_str(), None)]);
        let left =
            driver.response(Box::pin(engine.groups().leave_classic(&name, &members))).await??;
        ensure!(left == [Ok(())], "a member of a generation survives a restart", "{left:?}");
    }
    Ok(ending)
}

/// Lets days pass, and then the time until the broker looks for idle groups.
async fn wait(driver: &mut Driver, readers: &mut [Option<Reader>]) {
    let days = driver.pick(&WAIT_DAYS);
    driver.clock.advance(days * DAY_MS).await;
    driver.clock.advance(IDLE_CHECK_MS).await;
    for reader in readers.iter_mut().flatten() {
        reader.idle_days += days;
    }
}

/// Produces to both topics, and commits their ends. Returns the start and the end of the first.
async fn process(driver: &Driver, is_retained: bool) -> Checked<(u64, u64)> {
    for name in TOPICS {
        Box::pin(produce(driver, name)).await?;
        Box::pin(move_group(driver, name, StartPosition::Latest)).await?;
    }
    let range = |name| -> Checked<(u64, u64)> {
        let described = engine(driver).topics().describe(&topic(name))?;
        Ok((described.partitions[0].start.0, described.partitions[0].end.0))
    };
    let is_empty = async || {
        for name in TOPICS.into_iter().skip(usize::from(is_retained)) {
            let (start, end) = range(name)?;
            ensure!(start == end, "processed records are removed", "{name} has {start} to {end}");
        }
        Ok(())
    };
    driver.eventually(is_empty).await?;
    range(TOPICS[0])
}
