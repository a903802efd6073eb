//! Lists the state of modules.

use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{DeploymentId, LaneId, PartitionId, TopicId, TopicName};
use logmill_state::views::keyed_state::{SharedKeyedState, cost};
use logmill_wire::{StateEntry, StateKey, StateQuery};

use crate::Error;
use crate::deployments::Deployments;
use crate::lanes::deployment_store::DeploymentStore;
use crate::limits::{STATE_PAGE_BYTES_MAX, STATE_PAGE_MAX};

impl Deployments {
    /// A page of the durable state of a deployment's lanes, ordered by lane and key. An empty page is the
    /// end.
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`], [`Error::UnknownTopic`]; [`Error::Quarantined`] while some of it may be
    /// lost.
    pub async fn module_state(&self, query: &StateQuery) -> Result<Vec<StateEntry>, Error> {
        let id = self.deployment_id(&query.name)?;
        let deployment_store = self.deployment_store(&query.name, id).await?;
        let mut page = Page::new(query);
        for lane in self.requested_lanes(query, id, &deployment_store)? {
            lane.state.wait_for_revision(lane.revision).await;
            if page.add(&lane, query) == Room::None {
                break;
            }
        }
        Ok(page.entries)
    }

    /// The requested lanes, starting with that of `after`.
    fn requested_lanes(
        &self,
        query: &StateQuery,
        deployment: DeploymentId,
        deployment_store: &DeploymentStore,
    ) -> Result<Vec<RequestedLane>, Error> {
        let id_of = |topic: &TopicName| self.db.topic(topic).map(|topic| topic.id);
        let only = query.topic.as_ref().map(id_of).transpose()?;
        let begin = match &query.after {
            Some(place) => PartitionId::new(id_of(&place.topic)?, place.partition),
            None => PartitionId::new(TopicId(0), 0),
        };
        let catalog = self.db.views.catalog();
        let lane = |(source, state): (PartitionId, Arc<SharedKeyedState>)| {
            let is_requested = only.is_none_or(|topic| topic == source.topic)
                && query.partition.is_none_or(|index| index == source.index)
                && begin <= source;
            let topic = catalog.topic_name(source.topic).filter(|_| is_requested)?.clone();
            // A removed lane has no state, even if it is not deleted yet.
            let cursor = self.db.views.cursor(LaneId { deployment, source })?;
            let is_first = query.after.is_some() && begin == source;
            Some(RequestedLane {
                topic,
                partition: source.index,
                state,
                revision: cursor.record.revision,
                is_first,
            })
        };
        Ok(deployment_store.all().into_iter().filter_map(lane).collect())
    }
}

/// A requested lane.
struct RequestedLane {
    topic: TopicName,
    partition: u32,
    state: Arc<SharedKeyedState>,
    /// The durable revision of its cursor.
    revision: u64,
    /// Whether the page starts in this lane.
    is_first: bool,
}

/// Whether a page has room for more entries.
#[derive(PartialEq, Eq)]
enum Room {
    Some,
    None,
}

/// A page that is being filled.
struct Page {
    entries: Vec<StateEntry>,
    bytes: usize,
    max: usize,
}

impl Page {
    fn new(query: &StateQuery) -> Self {
        Self { entries: Vec::new(), bytes: 0, max: query.max.min(STATE_PAGE_MAX) as usize }
    }

    /// Adds the requested entries of a lane until the page is full.
    fn add(&mut self, lane: &RequestedLane, query: &StateQuery) -> Room {
        let after = query.after.as_ref().filter(|_| lane.is_first).map(|place| place.key.as_str());
        let state = lane.state.read();
        match &query.key {
            Some(key) if after.is_none_or(|after| after < key.as_str()) => match state.get(key) {
                Some(value) => self.push(lane, key, value),
                None => Room::Some,
            },
            Some(_) => Room::Some,
            None => {
                for (key, value) in state.after(after) {
                    if self.push(lane, key, value) == Room::None {
                        return Room::None;
                    }
                }
                Room::Some
            }
        }
    }

    fn push(&mut self, lane: &RequestedLane, key: &str, value: &Bytes) -> Room {
        if self.entries.len() >= self.max || self.bytes >= STATE_PAGE_BYTES_MAX {
            return Room::None;
        }
        self.bytes += cost(key, value);
        let topic = lane.topic.clone();
        let partition = lane.partition;
        let place = StateKey { topic, partition, key: key.to_owned() };
        self.entries.push(StateEntry { place, value: value.clone() });
        Room::Some
    }
}
