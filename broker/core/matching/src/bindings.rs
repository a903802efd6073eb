//! Computes the topics that bindings copy a record to. This module performs no IO.
//!
//! A *binding* copies the records of a topic that match its conditions to other topics, its
//! *destinations*. A copy is routed again by the bindings of its destination. Each topic receives a
//! record at most once, so cycles terminate. A copy has the constant headers of the first path that
//! leads to it, and the conditions of the next bindings see them.
//!
//! A *route-only* topic stores nothing, and only passes records to its bindings. A record that no
//! binding of a topic matches is *unrouted*, and may go to an *alternate* topic instead.
//!
//! If the conditions of a binding cannot be decided for a record, its dead-letter topic gets the
//! record in place of its destinations. That dead letter is routed like a record of its own. Each
//! binding makes at most one for a record, so these cycles terminate too.
//!
//! A *subscription* is a binding that stands for one subscriber of a fan-out topic. It is
//! independent of the other bindings: it makes a copy of its own, also at most once. If its
//! conditions need too much work for a record, the copy goes to its dead-letter queue. Without one,
//! that copy is missing, as for any other binding.
//!
//! A subscription *of a queue* delivers to a queue. Its destinations are the topic of that queue
//! and, if it has one, that of its dead-letter queue.

mod topic;

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use logmill_model::limits::HOPS_MAX;
use logmill_model::{
    DeadLetter, DeploymentName, DeploymentSpec, FailureReason, Idempotency, Record,
    RecordConditions, RecordRef, RecordSource, SubscriptionState, Timestamp, TopicName, Unrouted,
};
use tokio::sync::Semaphore;

use super::constant_headers::ConstantHeaders;
use super::key_index::KeySlot;
use super::{FailureCounter, InvalidBinding, MatchInput, Matcher, Undecidable};
use crate::limits::{BATCHES_MAX, ROUTE_DEPTH_MAX};

pub use topic::TopicBindings;

/// A binding with its compiled conditions.
#[derive(Debug)]
pub struct Binding {
    matcher: Matcher,
    /// Where the binding belongs in the index by which its topic finds bindings for a record's key.
    /// `None` for a subscription that its subscriber has not confirmed, which matches nothing.
    slot: Option<KeySlot>,
    /// The headers that the binding sets on its copies.
    headers: ConstantHeaders,
    /// The destinations.
    to: Vec<TopicName>,
    /// The topic for the records for which the conditions cannot be decided.
    dlq: Option<TopicName>,
    /// Whether the binding is a subscription of a queue. Only the first of its destinations whose
    /// queue accepts a record then gets a copy.
    needs_queue: bool,
    /// For a subscription of a queue, the queue that each destination is for.
    queues: HashMap<TopicName, DeploymentName>,
    is_subscription: bool,
    /// For a subscription, the name by which the gateway's clients know its fan-out topic. The
    /// access policies of queues refer to the topic by that name.
    fan_out_topic: Option<String>,
    /// What happens to the records of its source that no binding matches.
    unrouted: Unrouted,
    /// Limits how many batches are routed through the binding at once.
    pub permits: Arc<Semaphore>,
}

impl Binding {
    /// Compiles the binding with these `conditions` and `settings`.
    ///
    /// # Errors
    /// The reason that its conditions, headers or topics are invalid.
    pub fn new(
        conditions: &RecordConditions,
        settings: &DeploymentSpec,
    ) -> Result<Self, InvalidBinding> {
        if settings.out.is_empty() {
            return Err(InvalidBinding::NoDestination);
        }
        if let Some(same) = settings.outputs().find(|topic| settings.on.contains(topic)) {
            return Err(InvalidBinding::Loop(same.clone()));
        }
        if let Some(same) =
            settings.sources_and_outputs().find(|used| Some(*used) == settings.dlq())
        {
            return Err(InvalidBinding::DeadLetterTopic(same.clone()));
        }

        let subscription = settings.subscription();
        let subscriber = subscription.map(|found| &found.subscriber);
        let queues = subscription.into_iter().flat_map(|found| &found.queues);
        let is_active =
            subscription.is_none_or(|found| found.endpoint.state == SubscriptionState::Confirmed);
        let subscriber_text = subscriber.map(ToString::to_string);
        let mut matcher = Matcher::new(conditions)?;
        matcher.protocol = subscriber.map(|subscriber| subscriber.protocol);

        Ok(Self {
            matcher,
            slot: is_active.then(|| KeySlot::new(conditions)),
            headers: ConstantHeaders::new(&conditions.set_headers)?
                .with_subscriber(&settings.on, subscriber_text.as_deref())?,
            to: settings.out.iter().map(|grant| grant.topic.clone()).collect(),
            dlq: settings.dlq().cloned(),
            needs_queue: settings.needs_queue(),
            queues: settings.outputs().cloned().zip(queues.cloned()).collect(),
            is_subscription: subscriber.is_some(),
            fan_out_topic: subscriber.map(|subscriber| subscriber.topic_name().to_owned()),
            unrouted: settings.unrouted().cloned().unwrap_or_default(),
            permits: Arc::new(Semaphore::new(BATCHES_MAX)),
        })
    }

    /// Makes the binding count the evaluation errors of its expression in `failures`.
    pub fn with_failure_counter(mut self, failures: &Arc<FailureCounter>) -> Self {
        self.matcher.expression =
            self.matcher.expression.map(|expression| expression.with_failure_counter(failures));
        self
    }
}

/// The route from an exchange to its alternate exchange: the name under which that route is
/// reported like a binding, and the topic that is the alternate now, or why records cannot go
/// there.
pub type Alternate<'a> = (&'a DeploymentName, Result<&'a TopicName, NoExchange>);

/// A binding and its name.
pub(crate) type NamedBinding<'a> = (&'a DeploymentName, &'a Arc<Binding>);

/// What routing needs to know about topics: their bindings, alternates and queues. The default
/// methods describe a broker without queues or exchanges.
pub trait Routes {
    /// Returns the bindings that apply to the records of `topic`, or `None` if it has none.
    fn bindings(&self, topic: &TopicName) -> Option<&TopicBindings>;

    /// Returns the bindings of `topic` for a redrive. Unlike [`bindings`](Self::bindings), it includes
    /// those that only another shard applies to new records.
    fn bindings_for_redrive(&self, topic: &TopicName) -> Option<&TopicBindings> {
        self.bindings(topic)
    }

    /// Whether `topic` stores no records. A binding that leads to such a topic makes no copy, so it
    /// does not count as a hop.
    fn is_route_only(&self, topic: &TopicName) -> bool;

    /// Returns the alternate exchange for the unrouted records of a topic, if it has one that
    /// exists.
    fn alternate_exchange(&self, _topic: &TopicName) -> Option<Alternate<'_>> {
        None
    }

    /// Whether [`restriction`](Self::restriction) is implemented. If not, every destination of a
    /// queue's subscription is assumed to get a copy.
    fn knows_queues(&self) -> bool {
        false
    }

    /// Returns which records a subscription must not copy to a topic, because the topic's queue is
    /// missing or does not accept them. `None` if it may copy all. The other arguments name the
    /// subscribed queue and the fan-out topic.
    fn restriction(
        &self,
        _topic: &TopicName,
        _queue: Option<&DeploymentName>,
        _fan_out_topic: Option<&str>,
    ) -> Option<Restriction> {
        None
    }

    /// Returns when a queue of a topic was last deleted or purged, if ever. The idempotency keys
    /// from before that time must not make later copies count as duplicates.
    fn queue_emptied_ts(&self, _topic: &TopicName) -> Option<Timestamp> {
        None
    }

    /// Whether a queue of a topic deduplicates within each message group, which is a record key,
    /// instead of among all its messages.
    fn deduplicates_per_group(&self, _topic: &TopicName) -> bool {
        false
    }
}

/// A fixed set of bindings that implements [`Routes`] without a catalog. For example, a trace of a
/// record's lineage uses it to route with earlier versions of bindings.
#[derive(Debug, Default)]
pub struct Bindings {
    by_source: HashMap<TopicName, TopicBindings>,
    route_only: HashSet<TopicName>,
}

impl Bindings {
    /// Adds the binding `name` to the source `topic`.
    pub fn insert(&mut self, topic: &TopicName, name: &DeploymentName, binding: &Arc<Binding>) {
        self.by_source.entry(topic.clone()).or_default().set(name, binding, true);
    }

    /// Records that `topic` is route-only.
    pub fn mark_route_only(&mut self, topic: &TopicName) {
        self.route_only.insert(topic.clone());
    }
}

impl Routes for Bindings {
    fn bindings(&self, topic: &TopicName) -> Option<&TopicBindings> {
        self.by_source.get(topic)
    }

    fn is_route_only(&self, topic: &TopicName) -> bool {
        self.route_only.contains(topic)
    }
}

/// Why records cannot reach an alternate exchange. Publishers may have no right on its topic, so
/// the messages do not name it. Each message must fit in an AMQP reply text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NoExchange {
    #[error(
        "the alternate exchange is an unauthorized topic; redeclare the first exchange with `produce` and `deploy` on that topic"
    )]
    Denied,
    #[error("the alternate exchange has a router; replace that with a binding")]
    Routed,
}

/// One topic that the bindings of another send a record to.
struct Step<'a> {
    /// The name of the binding or exchange that sends the record there.
    name: &'a DeploymentName,
    to: &'a TopicName,
    why: Why<'a>,
}

/// Why a record is sent to a topic.
enum Why<'a> {
    /// This binding matches the record.
    Matched(&'a Binding),
    /// The topic is an alternate, and no binding matches the record.
    Unrouted,
    /// The topic is the dead-letter topic of a binding that cannot decide the record.
    Undecidable(Undecidable),
}

/// A binding that cannot decide a record, and so makes a dead letter of it.
#[derive(Debug)]
pub struct Undecided<'a> {
    pub binding: &'a DeploymentName,
    /// The index in [`Destinations::found`] of the topic in which the binding got the record.
    pub source: usize,
    pub cause: Undecidable,
}

impl Undecided<'_> {
    /// Returns as much of the dead letter's provenance as follows from the routes alone. `topic` is
    /// the one in which the binding got the record.
    pub fn provenance(&self, topic: &TopicName) -> DeadLetter {
        let offset = RecordSource::NO_OFFSET;
        let source = RecordSource { topic: topic.to_string(), partition: 0, offset };
        let cause = self.cause.to_string();
        DeadLetter::new(FailureReason::Undecidable, &cause, source, self.binding.as_str(), 0, None)
    }
}

/// The dead letter of a binding that is being redriven.
#[derive(Clone, Copy)]
pub struct Redriven<'a> {
    pub binding: &'a DeploymentName,
    /// The topics that got the record on other paths when it was written.
    pub copied_to: &'a [TopicName],
}

/// Why a record cannot get all the copies that it should.
#[derive(Debug, PartialEq)]
pub struct NoRoute {
    /// The binding that has failed, or whose setting for unrouted records rejects the record.
    pub binding: DeploymentName,
    /// The kind of failure, such as `hops` or `deadline`.
    pub reason: &'static str,
    /// A description of the failure for people.
    pub detail: String,
}

impl NoRoute {
    /// The [`reason`](Self::reason) if no binding matches a record, and no alternate takes it.
    pub const UNROUTED: &str = "unrouted";
}

/// Why a subscription's destination has no queue that accepts a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoQueue {
    /// No queue reads the destination.
    Missing,
    /// A queue's access policy does not allow the fan-out topic.
    Denied,
    /// The message exceeds the queue's size limit.
    TooLarge,
}

/// The records that a subscription's destination has no accepting queue for.
#[derive(Debug, Clone, Copy)]
pub enum Restriction {
    /// All records, for this reason.
    All(NoQueue),
    /// The records whose message for the subscriber has more than this many bytes.
    LargerThan(u64),
}

impl Restriction {
    /// Returns why the queue does not get a record, or `None` if the restriction does not apply to
    /// it. `message_bytes` computes the size of its message, and is called only if that matters.
    pub fn check(self, message_bytes: impl FnOnce() -> usize) -> Option<NoQueue> {
        match self {
            Self::All(why) => Some(why),
            Self::LargerThan(max) => (message_bytes() as u64 > max).then_some(NoQueue::TooLarge),
        }
    }
}

impl NoQueue {
    /// The label for this reason in metrics.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Missing => "missing-queue",
            Self::Denied => "queue-policy",
            Self::TooLarge => "message-size",
        }
    }

    /// The description of this reason in a subscription's failures.
    pub fn detail(self) -> &'static str {
        match self {
            Self::Missing => "its queue does not exist",
            Self::Denied => "the Policy of its queue does not allow the topic",
            Self::TooLarge => "a message exceeds the MaximumMessageSize of its queue",
        }
    }
}

/// A topic that a record reaches.
#[derive(Debug)]
pub struct Destination<'a> {
    pub topic: &'a TopicName,
    /// The number of bindings on the shortest path to the topic.
    depth: u8,
    /// The number of bindings that make a copy on the shortest path to the topic. Those that lead
    /// to route-only topics make none.
    pub hops: u8,
    /// The last binding on the first path that leads to the topic; `None` for the record's own
    /// topic.
    pub binding: Option<&'a DeploymentName>,
    /// The headers that are set on the copy by the bindings on the first path that leads to the
    /// topic.
    pub headers: ConstantHeaders,
    /// The index in [`Destinations::found`] of each destination whose bindings lead to this one.
    pub from: Vec<usize>,
    /// If the topic gets a dead letter or a copy of one, its index in [`Destinations::undecided`].
    pub dead_letter: Option<usize>,
}

/// All topics that a record reaches, and what has prevented further copies.
#[derive(Debug)]
pub struct Destinations<'a> {
    /// The destinations, by ascending distance from the record's own topic, which is the first.
    pub found: Vec<Destination<'a>>,
    /// The bindings that make a dead letter of the record.
    pub undecided: Vec<Undecided<'a>>,
    pub failures: RouteFailures,
}

/// The failures in routing one record. Only the first of each kind is kept, except in the
/// lists. A failure does not keep the other bindings from being
/// evaluated.
#[derive(Debug, Default)]
pub struct RouteFailures {
    /// A copy could not be made.
    pub missing_copy: Option<NoRoute>,
    /// No binding of a topic matches the record, and that topic rejects unrouted records. No copy
    /// is missing.
    pub rejection: Option<NoRoute>,
    /// The conditions of a subscription needed too much work, so its dead-letter queue gets the
    /// copy.
    pub subscriber: Option<NoRoute>,
    /// Each binding that cannot decide the record, and has no dead-letter topic.
    pub without_dlq: Vec<DeploymentName>,
    /// Each subscription that matches the record, but whose own queue does not accept it, with the
    /// reason.
    pub undelivered: Vec<(DeploymentName, NoQueue)>,
}

impl Destinations<'_> {
    /// Returns the indices in [`found`](Self::found) of all copies, in an order in which each
    /// follows all that lead to it. In a cycle, each follows at least one of them.
    pub fn in_flow_order(&self) -> Vec<usize> {
        let mut is_placed = vec![false; self.found.len()];
        is_placed[0] = true;
        let mut rest: VecDeque<usize> = (1..self.found.len()).collect();
        let mut order = Vec::with_capacity(rest.len());

        loop {
            let is_ready = |at: &usize| self.found[*at].from.iter().all(|from| is_placed[*from]);
            let next = rest.iter().position(is_ready).unwrap_or(0);
            let Some(at) = rest.remove(next) else { return order };
            is_placed[at] = true;
            order.push(at);
        }
    }
}

/// Returns the idempotency key that a message would have if it were sent directly to the queue of
/// `topic`, or `None` if its parts are not UTF-8.
///
/// `group` is the message's group ID. `key` is its idempotency key in the fan-out topic: the
/// deduplication ID, optionally preceded by the group ID and a space.
fn key_in_queue(
    routes: &dyn Routes,
    topic: &TopicName,
    group: &[u8],
    key: &[u8],
) -> Option<Vec<u8>> {
    let group = std::str::from_utf8(group).ok()?;
    let key = std::str::from_utf8(key).ok()?;
    let id = key.strip_prefix(group).and_then(|rest| rest.strip_prefix(' ')).unwrap_or(key);
    let scope = routes.deduplicates_per_group(topic).then_some(group);
    Some(Idempotency::key_in_queue(scope, id).into_bytes())
}

/// Returns the headers to set on the copy of `record` that `binding` makes for the topic `to`, when
/// earlier bindings have set `before`. A subscription also adapts the record's idempotency key to
/// the queue of that topic.
fn headers_for(
    routes: &dyn Routes,
    before: &ConstantHeaders,
    binding: &Binding,
    to: &TopicName,
    record: RecordRef<'_>,
) -> ConstantHeaders {
    if binding.headers.is_empty() {
        return before.clone();
    }
    let headers = before.followed_by(&binding.headers);
    if !binding.is_subscription {
        return headers;
    }
    let Some(key) = record.control(Idempotency::HEADER).filter(|key| Idempotency::is_key(key))
    else {
        return headers;
    };

    let scoped = match record.key {
        Some(group) if binding.needs_queue => key_in_queue(routes, to, group, key),
        _ => None,
    };
    let mut own = scoped.unwrap_or_else(|| key.to_vec());
    if let Some(time) = routes.queue_emptied_ts(to) {
        own.extend_from_slice(format!("{}{}", Idempotency::AFTER, time.0).as_bytes());
    }
    if own == key { headers } else { headers.with_idempotency_key(own) }
}

/// Returns the first of a subscription's destination `topics` whose queue accepts the record, as a
/// slice of at most one. Returns all `topics` if `routes` does not know the queues.
fn first_with_queue<'a>(
    routes: &dyn Routes,
    binding: &Binding,
    topics: &'a [TopicName],
    input: &MatchInput<'_>,
) -> &'a [TopicName] {
    if !routes.knows_queues() {
        return topics;
    }
    let found = topics.iter().find(|topic| missing_queue(routes, binding, topic, input).is_none());
    found.map(std::slice::from_ref).unwrap_or_default()
}

/// Returns why `topic`, a destination of a queue's subscription, has no queue that accepts the
/// record. `None` if it has one.
fn missing_queue(
    routes: &dyn Routes,
    binding: &Binding,
    topic: &TopicName,
    input: &MatchInput<'_>,
) -> Option<NoQueue> {
    let restriction =
        routes.restriction(topic, binding.queues.get(topic), binding.fan_out_topic.as_deref())?;
    restriction.check(|| input.queue_message_bytes())
}

/// Returns the topics that receive a copy of the record `input` when it is written to `source`.
pub fn destinations<'a>(
    routes: &'a dyn Routes,
    source: &'a TopicName,
    input: &MatchInput<'_>,
) -> Destinations<'a> {
    destinations_until(routes, source, input, &|_| false)
}

/// Like [`destinations`], but does not apply the bindings of a destination for which `is_last`
/// returns true.
pub fn destinations_until<'a>(
    routes: &'a dyn Routes,
    source: &'a TopicName,
    input: &MatchInput<'_>,
    is_last: &dyn Fn(&TopicName) -> bool,
) -> Destinations<'a> {
    search(routes, source, input, is_last, None)
}

/// Like [`destinations_until`], for the record of a dead letter that failed in `source`. There, only
/// the dead letter's own binding copies it, or an alternate gets it if no binding matches.
pub fn redrive_destinations<'a>(
    routes: &'a dyn Routes,
    source: &'a TopicName,
    input: &MatchInput<'_>,
    is_last: &dyn Fn(&TopicName) -> bool,
    redriven: Redriven<'_>,
) -> Destinations<'a> {
    search(routes, source, input, is_last, Some(redriven))
}

/// What makes two copies of a record the same one: their topic, the subscription that has a copy of
/// its own, and the binding whose dead letter they are.
type CopyIdentity<'a> = (&'a TopicName, Option<&'a DeploymentName>, Option<&'a DeploymentName>);

impl Redriven<'_> {
    /// Whether a redrive omits the copy of a `step`, which is a first one if it leaves the source.
    fn omits(self, step: &Step<'_>, is_first: bool, identity: CopyIdentity<'_>) -> bool {
        let is_of_other = step.name != self.binding && !matches!(step.why, Why::Unrouted);
        (is_first && is_of_other)
            || matches!(identity, (to, None, None) if self.copied_to.contains(to))
    }
}

fn search<'a>(
    routes: &'a dyn Routes,
    source: &'a TopicName,
    input: &MatchInput<'_>,
    is_last: &dyn Fn(&TopicName) -> bool,
    redriven: Option<Redriven<'_>>,
) -> Destinations<'a> {
    // The index in `found` of each destination.
    let mut known: HashMap<CopyIdentity<'a>, usize> = HashMap::from([((source, None, None), 0)]);
    let own = Destination {
        topic: source,
        depth: 0,
        hops: 0,
        binding: None,
        headers: ConstantHeaders::default(),
        from: Vec::new(),
        dead_letter: None,
    };
    let mut found = vec![own];
    let mut undecided: Vec<Undecided<'a>> = Vec::new();
    let mut failures = RouteFailures::default();

    // This is a breadth-first search, in which `found` is also the queue.
    let mut next = 0_usize;
    while let Some(&Destination { topic, depth, hops, dead_letter, .. }) = found.get(next) {
        let bindings = match redriven {
            Some(_) if next == 0 => routes.bindings_for_redrive(topic),
            _ => routes.bindings(topic),
        };
        let Some(bindings) = bindings.filter(|_| next == 0 || !is_last(topic)) else {
            next += 1;
            continue;
        };

        // The next bindings must see the headers that the earlier ones have set.
        let before = &found[next].headers;
        let copy = if before.is_empty() { None } else { before.encode_copy(input.record) };
        let steps = match copy.as_ref().and_then(|batch| batch.iter().next()) {
            Some(copy) => {
                let input = MatchInput::from_copy(copy, input);
                next_topics(routes, topic, bindings, &input, &mut failures)
            }
            None => next_topics(routes, topic, bindings, input, &mut failures),
        };

        for step in steps {
            let Step { name, to, .. } = step;
            let dead_letter_of = dead_letter.map(|at| undecided[at].binding);
            let identity = match step.why {
                Why::Undecidable(_) => (to, None, Some(name)),
                Why::Matched(binding) if binding.is_subscription && to != source => {
                    (to, Some(name), dead_letter_of)
                }
                Why::Matched(_) | Why::Unrouted => (to, None, dead_letter_of),
            };
            if redriven.is_some_and(|redriven| redriven.omits(&step, next == 0, identity)) {
                continue;
            }
            if let Some(at) = known.get(&identity).copied() {
                found[at].from.push(next);
                continue;
            }

            let before = &found[next].headers;
            let (headers, failed) = match step.why {
                Why::Matched(binding) => {
                    (headers_for(routes, before, binding, to, input.record), None)
                }
                Why::Unrouted => (before.clone(), None),
                Why::Undecidable(cause) => {
                    let failed = Undecided { binding: name, source: next, cause };
                    let provenance = failed.provenance(topic).attach_to(&Record::default());
                    (before.with_provenance(&provenance), Some(failed))
                }
            };
            let copy = Destination {
                topic: to,
                depth: depth + 1,
                hops: hops + u8::from(!routes.is_route_only(to)),
                binding: Some(name),
                headers,
                from: vec![next],
                dead_letter: if failed.is_some() { Some(undecided.len()) } else { dead_letter },
            };
            if let Some((reason, detail)) = exceeded_limit(&copy, input.record) {
                failures.missing_copy.get_or_insert_with(|| no_route(name, reason, detail));
                continue;
            }
            known.insert(identity, found.len());
            found.push(copy);
            undecided.extend(failed);
        }
        next += 1;
    }
    Destinations { found, undecided, failures }
}

/// Returns the kind and the description of a limit that a `copy` of `record` exceeds, if any.
fn exceeded_limit(copy: &Destination<'_>, record: RecordRef<'_>) -> Option<(&'static str, String)> {
    let to = copy.topic;
    if !copy.headers.fit(record) {
        let detail = format!(
            "with the headers that are set, its copy for {to} exceeds the limits of a record"
        );
        Some(("output-limit", detail))
    } else if copy.hops > HOPS_MAX {
        Some(("hops", format!("routing to {to} exceeds the limit of {HOPS_MAX} hops")))
    } else if copy.depth > ROUTE_DEPTH_MAX {
        let detail =
            format!("routing to {to} exceeds the limit of {ROUTE_DEPTH_MAX} bindings in a row");
        Some(("hops", detail))
    } else {
        None
    }
}

/// Returns the topics that the bindings of `topic` send a record to, or its alternates if no
/// binding does. Adds anything that goes wrong to `failures`.
fn next_topics<'a>(
    routes: &'a dyn Routes,
    topic: &TopicName,
    bindings: &'a TopicBindings,
    input: &MatchInput<'_>,
    failures: &mut RouteFailures,
) -> Vec<Step<'a>> {
    let mut next: Vec<Step<'a>> = Vec::new();
    for (name, binding) in bindings.candidates(input) {
        let binding: &'a Binding = binding;
        let matched = match (binding.matcher.matches(topic.as_str(), input), &binding.dlq) {
            (Ok(false), _) => continue,
            (Err(cause), Some(to)) => {
                next.push(Step { name, to, why: Why::Undecidable(cause) });
                continue;
            }
            (matched, _) => matched,
        };

        let mut targets = binding.to.as_slice();
        if binding.needs_queue {
            targets = first_with_queue(routes, binding, targets, input);
            if targets.first() != binding.to.first() {
                let missing = missing_queue(routes, binding, &binding.to[0], input);
                failures.undelivered.extend(missing.map(|why| (name.clone(), why)));
            }
        }
        if targets.is_empty() {
            continue;
        }

        let targets = match matched {
            Ok(_) => targets,
            Err(why) => {
                failures.without_dlq.push(name.clone());
                let dead_letters = if binding.is_subscription && binding.needs_queue {
                    first_with_queue(routes, binding, &binding.to[1..], input)
                } else {
                    &[][..]
                };
                let first = if dead_letters.is_empty() {
                    &mut failures.missing_copy
                } else {
                    &mut failures.subscriber
                };
                first.get_or_insert_with(|| without_dead_letter(name, &why));
                dead_letters
            }
        };
        next.extend(targets.iter().map(|to| Step { name, to, why: Why::Matched(binding) }));
    }
    if !next.is_empty() {
        return next;
    }

    for (name, binding) in bindings.with_unrouted_policy() {
        match &binding.unrouted {
            Unrouted::Keep => {}
            Unrouted::Alternate(to) => next.push(Step { name, to, why: Why::Unrouted }),
            Unrouted::Refuse => {
                let detail = format!("no binding of topic {topic} matches it");
                failures.rejection.get_or_insert_with(|| no_route(name, NoRoute::UNROUTED, detail));
            }
        }
    }
    match routes.alternate_exchange(topic) {
        Some((name, Ok(to))) => next.push(Step { name, to, why: Why::Unrouted }),
        Some((name, Err(why))) if next.is_empty() => {
            failures
                .missing_copy
                .get_or_insert_with(|| no_route(name, NoRoute::UNROUTED, why.to_string()));
        }
        _ => {}
    }
    next
}

/// Returns the failure of a binding that cannot decide a record, and has no dead-letter topic.
fn without_dead_letter(binding: &DeploymentName, cause: &Undecidable) -> NoRoute {
    match cause {
        Undecidable::Mismatch(_) => {
            let detail = format!("{cause}; give the binding a dead-letter topic with --dlq");
            no_route(binding, FailureReason::Undecidable.as_str(), detail)
        }
        Undecidable::TooCostly(_) | Undecidable::FilterPolicy => {
            no_route(binding, "deadline", cause.to_string())
        }
    }
}

fn no_route(binding: &DeploymentName, reason: &'static str, detail: String) -> NoRoute {
    NoRoute { binding: binding.clone(), reason, detail }
}

#[cfg(test)]
mod tests {
    use logmill_model::{Record, RecordBatch};

    use super::*;

    fn topic(name: &str) -> TopicName {
        name.parse().unwrap()
    }

    /// Bindings as lines of `ON PATTERN TO UNROUTED`.
    fn bindings(lines: &[&str]) -> Bindings {
        let mut bindings = Bindings::default();
        for (number, line) in lines.iter().enumerate() {
            let [on, pattern, to, unrouted] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            let pattern = Some(pattern.to_owned());
            let conditions = RecordConditions { pattern, ..Default::default() };
            let binding = Binding {
                slot: Some(KeySlot::new(&conditions)),
                dlq: None,
                needs_queue: false,
                queues: HashMap::new(),
                is_subscription: false,
                fan_out_topic: None,
                matcher: Matcher::new(&conditions).unwrap(),
                headers: ConstantHeaders::default(),
                to: to.split(',').map(topic).collect(),
                unrouted: match unrouted {
                    "keep" => Unrouted::Keep,
                    "refuse" => Unrouted::Refuse,
                    alternate => Unrouted::Alternate(topic(alternate)),
                },
                permits: Arc::new(Semaphore::new(1)),
            };
            let name = format!("b{number}").parse().unwrap();
            bindings.insert(&topic(on), &name, &Arc::new(binding));
        }
        bindings
    }

    /// The destinations of a record with this key in the topic `t`, with their hops.
    fn routed(bindings: &Bindings, key: &str) -> Result<String, String> {
        let record = Record { key: Some(key.to_owned().into()), ..Record::default() };
        let batch = RecordBatch::from_records(&[record]).unwrap().plain().unwrap();
        let source = topic("t");
        let input = MatchInput::new(batch.iter().next().unwrap());
        let destinations = destinations(bindings, &source, &input);
        let RouteFailures { missing_copy, rejection, .. } = &destinations.failures;
        if let Some(error) = missing_copy.as_ref().or(rejection.as_ref()) {
            return Err(format!("{} {}", error.binding, error.reason));
        }
        let copies = destinations.found[1..].iter();
        Ok(copies.map(|to| format!("{}{}", to.topic, to.hops)).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn each_topic_gets_a_record_once_and_cycles_terminate() {
        let some = bindings(&["t a b,c keep", "t a.# c,d keep", "c # e,t keep", "e # t,c,b keep"]);
        assert_eq!(routed(&some, "a").unwrap(), "b1 c1 d1 e2");
        assert_eq!(routed(&some, "a.x").unwrap(), "c1 d1 e2 b3");
        assert_eq!(routed(&some, "x").unwrap(), "");
        assert_eq!(routed(&Bindings::default(), "x").unwrap(), "");
    }

    /// Bindings from `t` through `t.1` and so on to `t.LENGTH`.
    fn chain(length: usize) -> Bindings {
        let name = |at| if at == 0 { "t".to_owned() } else { format!("t.{at}") };
        let lines: Vec<_> =
            (0..length).map(|at| format!("{} # {} keep", name(at), name(at + 1))).collect();
        bindings(&lines.iter().map(String::as_str).collect::<Vec<_>>())
    }

    #[test]
    fn a_chain_of_bindings_has_a_hop_limit() {
        assert!(routed(&chain(16), "k").unwrap().ends_with("t.1616"));
        assert_eq!(routed(&chain(17), "k"), Err("b16 hops".to_owned()));
    }

    #[test]
    fn a_rejection_does_not_hide_a_later_failure() {
        let mut bindings = chain(17);
        for (on, line) in [("t", "t # strict keep"), ("strict", "strict other u refuse")] {
            let single = self::bindings(&[line]);
            let (_, binding) = single.by_source[&topic(on)].iter().next().unwrap();
            bindings.insert(&topic(on), &"extra".parse().unwrap(), binding);
        }
        assert_eq!(routed(&bindings, "k"), Err("b16 hops".to_owned()));
    }

    #[test]
    fn a_chain_of_route_only_topics_is_one_hop_and_has_a_depth_limit() {
        let route = |length: usize| {
            let mut bindings = chain(length);
            for at in 1..length {
                bindings.mark_route_only(&topic(&format!("t.{at}")));
            }
            routed(&bindings, "k")
        };
        assert!(route(32).unwrap().ends_with("t.310 t.321"));
        assert_eq!(route(33), Err("b32 hops".to_owned()));
    }

    #[test]
    fn unmatched_records_follow_the_unrouted_policy() {
        let some = bindings(&["t a b keep", "t c d rest", "rest # all keep"]);
        assert_eq!(routed(&some, "a").unwrap(), "b1");
        assert_eq!(routed(&some, "x").unwrap(), "rest1 all2");
        let strict = bindings(&["t a b keep", "t c d refuse"]);
        assert_eq!(routed(&strict, "a").unwrap(), "b1");
        assert_eq!(routed(&strict, "x"), Err("b1 unrouted".to_owned()));
    }
}
