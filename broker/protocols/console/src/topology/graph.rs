//! The graph of topics, deployments and APIs for the topology page, and the selection of a part of
//! it. Does no IO.
//!
//! An *API* is a host that a module may send HTTP requests to, or the URL of a webhook.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use logmill_model::{DeploymentSpec, Exchange, TopicName};
use logmill_wire::{DeploymentDescription, ProblemKind, TopicDescription};

use crate::{History, overview, text};

/// The maximum length of a node's label, in characters. Longer names are shortened.
const LABEL_CHARS_MAX: usize = 22;
/// The [`kind`](Node::kind) of the node of an API.
const API: &str = "API";

/// Topics, deployments and APIs, with the flow of records between them.
#[derive(Debug, Default)]
pub(super) struct Graph {
    pub(super) nodes: Vec<Node>,
    pub(super) edges: Vec<Edge>,
}

/// A topic, a deployment or an API.
#[derive(Debug, Clone, Default)]
pub(super) struct Node {
    pub(super) name: String,
    /// `topic`, `dead-letter topic`, `API`, or the kind of a deployment.
    pub(super) kind: &'static str,
    /// The path of the node's own page. An API has none, and links to the topology around it.
    pub(super) link: String,
    /// A line of text with the node's rate, and its number of records or its lag. For an API, it
    /// counts the deployments that may call it.
    pub(super) figures: String,
    /// The most urgent problem of a deployment, if it has any.
    pub(super) problem: Option<ProblemKind>,
}

/// An edge between two nodes, given by their indexes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Edge {
    pub(super) from: usize,
    pub(super) to: usize,
    /// The CSS class: `records`, `table`, `dead-letters` or `requests`.
    pub(super) class: &'static str,
}

/// Returns the node of an exchange's alternate, which gets the records that match none of its
/// bindings. Returns `None` if there is no alternate, or it has no node.
fn alternate_node(
    exchange: &Exchange,
    index: impl Fn(&TopicName) -> Option<usize>,
) -> Option<usize> {
    exchange.alternate.as_ref()?.topics().find_map(|topic| index(&topic))
}

/// Returns the names of the APIs that a deployment may call: the hosts that its module was granted,
/// or the URL of a webhook without its scheme and query.
fn apis(spec: &DeploymentSpec) -> Vec<String> {
    let Some(webhook) = spec.webhook() else { return spec.http().hosts.clone() };
    let url = webhook.url.split(['?', '#']).next().unwrap_or_default();
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    vec![address.trim_end_matches('/').to_owned()]
}

impl Graph {
    /// Builds the graph. A topic that is not in `topics` is hidden from the user, and has no node.
    /// Topics of timers and empty dead-letter topics are left out too, unless a deployment uses
    /// them as a source, output or table.
    pub(super) fn new(
        topics: &[TopicDescription],
        deployments: &[DeploymentDescription],
        history: &History,
    ) -> Self {
        let specs = || deployments.iter().map(|deployment| &deployment.settings);
        let dlqs: BTreeSet<&TopicName> = specs().filter_map(|spec| spec.dlq()).collect();
        let timers: BTreeSet<&TopicName> = specs().filter_map(|spec| spec.timers()).collect();
        let used = specs().flat_map(|spec| spec.sources_and_outputs().chain(spec.tables()));
        let used: BTreeSet<&TopicName> = used.collect();

        let mut graph = Self::default();
        let mut indexes = BTreeMap::new();
        for topic in topics {
            let name = &topic.name;
            let is_noise = timers.contains(name) || (dlqs.contains(name) && topic.records() == 0);
            if used.contains(name) || !is_noise {
                indexes.insert(name, graph.nodes.len());
                let kind = if dlqs.contains(name) { "dead-letter topic" } else { "topic" };
                graph.nodes.push(Node::from_topic(topic, kind, history));
            }
        }

        let index = |topic: &TopicName| indexes.get(topic).copied();
        let mut edges = BTreeSet::new();
        let mut callers_by_api: BTreeMap<String, BTreeSet<usize>> = BTreeMap::new();
        for deployment in deployments {
            let own = graph.nodes.len();
            graph.nodes.push(Node::from_deployment(deployment, history));
            let spec = &deployment.settings;
            let reads = |class: &'static str| move |from: usize| Edge { from, to: own, class };
            let writes = |class: &'static str| move |to: usize| Edge { from: own, to, class };
            edges.extend(deployment.sources.iter().filter_map(index).map(reads("records")));
            edges.extend(spec.tables().iter().filter_map(index).map(reads("table")));
            edges.extend(spec.outputs().filter_map(index).map(writes("records")));
            edges.extend(spec.dlq().and_then(index).map(writes("dead-letters")));
            for api in apis(spec) {
                callers_by_api.entry(api).or_default().insert(own);
            }
        }
        for (api, callers) in callers_by_api {
            let to = graph.nodes.len();
            graph.nodes.push(Node::from_api(api, callers.len()));
            edges.extend(callers.into_iter().map(|from| Edge { from, to, class: "requests" }));
        }
        for topic in topics {
            if let Some(exchange) = &topic.exchange
                && let Some(to) = alternate_node(exchange, index)
                && let Some(from) = index(&topic.name)
                && from != to
            {
                edges.insert(Edge { from, to, class: "records" });
            }
        }
        graph.edges.extend(edges);
        graph
    }

    /// Returns the nodes that are at most `steps` edges away from `starts` in any direction,
    /// nearest first.
    pub(super) fn neighborhood(&self, starts: &[usize], steps: usize) -> Vec<usize> {
        let mut neighbors = vec![Vec::new(); self.nodes.len()];
        for edge in &self.edges {
            neighbors[edge.from].push(edge.to);
            neighbors[edge.to].push(edge.from);
        }

        let mut seen: BTreeSet<usize> = starts.iter().copied().collect();
        let mut queue: VecDeque<(usize, usize)> = starts.iter().map(|&node| (node, 0)).collect();
        let mut found = Vec::new();
        while let Some((node, distance)) = queue.pop_front() {
            found.push(node);
            if distance < steps {
                let unseen = neighbors[node].iter().filter(|&&next| seen.insert(next));
                queue.extend(unseen.map(|&next| (next, distance + 1)));
            }
        }
        found
    }

    /// Returns all nodes in the order of their importance: those with a problem and their
    /// surroundings, then the other nodes with edges, then the rest.
    pub(super) fn by_importance(&self) -> Vec<usize> {
        let all = 0..self.nodes.len();
        let troubled = all.clone().filter(|&node| self.nodes[node].problem.is_some());
        let near = self.neighborhood(&troubled.collect::<Vec<_>>(), 2);
        let connected = self.edges.iter().flat_map(|edge| [edge.from, edge.to]);
        let mut seen = BTreeSet::new();
        near.into_iter().chain(connected).chain(all).filter(|&node| seen.insert(node)).collect()
    }

    /// Splits the graph into the parts that no edge connects, in the order of their first nodes.
    pub(super) fn connected_parts(&self) -> Vec<Self> {
        let mut parts = Vec::new();
        let mut seen: BTreeSet<usize> = BTreeSet::new();
        for node in 0..self.nodes.len() {
            if !seen.contains(&node) {
                let connected = self.neighborhood(&[node], usize::MAX);
                parts.push(self.subgraph(&connected));
                seen.extend(connected);
            }
        }
        parts
    }

    /// Returns the graph of the `kept` nodes and the edges between them. The nodes stay in their
    /// original order, so that the layout is stable.
    pub(super) fn subgraph(&self, kept: &[usize]) -> Self {
        let mut kept = kept.to_vec();
        kept.sort_unstable();
        let index = |node: usize| kept.binary_search(&node).ok();
        let edge = |edge: &Edge| {
            Some(Edge { from: index(edge.from)?, to: index(edge.to)?, class: edge.class })
        };
        Self {
            nodes: kept.iter().map(|&node| self.nodes[node].clone()).collect(),
            edges: self.edges.iter().filter_map(edge).collect(),
        }
    }
}

impl Node {
    fn from_topic(topic: &TopicDescription, kind: &'static str, history: &History) -> Self {
        let rate = text::rate(&history.topic_rate(&topic.name));
        Self {
            name: topic.name.to_string(),
            kind,
            link: format!("/topics/{}", topic.name),
            figures: format!("{rate}/s · {}", text::counted(&topic.records(), "record")),
            problem: None,
        }
    }

    fn from_deployment(deployment: &DeploymentDescription, history: &History) -> Self {
        let figures = if deployment.world.has_lanes() {
            let rate = text::rate(&history.deployment_rate(&deployment.name));
            format!("{rate}/s · lag {}", text::count(&deployment.lag()))
        } else {
            // It runs while records are produced or read, so it has no lag.
            format!("version {}", deployment.active_version)
        };
        let dead_letters = (deployment.open_dead_letters > 0).then_some(ProblemKind::DeadLetters);
        let problems = deployment.problems().into_iter().map(|problem| problem.kind);
        Self {
            name: deployment.name.to_string(),
            kind: deployment.kind(),
            link: format!("/deployments/{}", deployment.name),
            figures,
            problem: problems.chain(dead_letters).min(),
        }
    }

    fn from_api(name: String, callers: usize) -> Self {
        Self {
            kind: API,
            link: format!("/topology?focus={}", text::encoded(&name)),
            figures: format!("used by {}", text::counted(&(callers as u64), "deployment")),
            problem: None,
            name,
        }
    }

    /// Returns the CSS classes for the node's shape and color.
    pub(super) fn class(&self) -> String {
        let shape = match self.kind {
            API => "api",
            "topic" | "dead-letter topic" => "topic",
            _ => "deployment",
        };
        format!("{shape} {}", self.problem.as_ref().map_or("", overview::class))
    }

    /// Returns the node's kind as text, followed by its problem if it has one.
    pub(super) fn caption(&self) -> String {
        match self.problem {
            Some(problem) => format!("{} · {problem}", self.kind),
            None => self.kind.to_owned(),
        }
    }

    /// Returns the node's name, with the middle left out if it is too long.
    pub(super) fn label(&self) -> String {
        let chars: Vec<char> = self.name.chars().collect();
        if chars.len() <= LABEL_CHARS_MAX {
            return self.name.clone();
        }
        let half = LABEL_CHARS_MAX / 2;
        let start: String = chars[..half - 1].iter().collect();
        let end: String = chars[chars.len() - half..].iter().collect();
        format!("{start}…{end}")
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{DeploymentKind, World};

    use super::*;

    fn chain(count: usize) -> Graph {
        let node = |index: usize| Node { name: index.to_string(), ..Node::default() };
        let edge = |to: usize| Edge { from: to - 1, to, class: "records" };
        Graph { nodes: (0..count).map(node).collect(), edges: (1..count).map(edge).collect() }
    }

    #[test]
    fn an_alternate_leads_to_the_topic_of_its_exchange_that_exists() {
        let alternate = Some(logmill_model::ExchangeRef::new("", "rest"));
        let exchange = Exchange { alternate, ..Exchange::new(Default::default()) };
        let nodes = |topics: &[&str]| {
            alternate_node(&exchange, |topic| {
                topics.iter().position(|name| *name == topic.as_str())
            })
        };
        assert!(nodes(&["x"]).is_none());
        assert_eq!(nodes(&["x", "rest"]), Some(1));
        assert_eq!(nodes(&["x", "rest", "exchange..rest"]), Some(2));
    }

    #[test]
    fn the_api_of_a_webhook_is_its_url_without_the_scheme_and_query() {
        let mut spec = DeploymentSpec::new(&"hook".parse().unwrap(), World::Webhook);
        if let DeploymentKind::Webhook { target, .. } = &mut spec.kind {
            target.url = "https://example.com/orders?token=secret".to_owned();
        }
        assert_eq!(apis(&spec), ["example.com/orders"]);
    }

    #[test]
    fn a_neighborhood_extends_upstream_and_downstream() {
        let graph = chain(9);
        let near = graph.neighborhood(&[4], 2);
        assert_eq!(near, [4, 3, 5, 2, 6]);
        let part = graph.subgraph(&near);
        assert_eq!(part.nodes[0].name, "2");
        assert_eq!(part.edges, chain(5).edges);
    }

    #[test]
    fn a_graph_splits_into_its_connected_parts() {
        let mut graph = chain(6);
        graph.edges.retain(|edge| edge.to != 3 && edge.to != 5);
        let parts = graph.connected_parts();
        let sizes: Vec<_> = parts.iter().map(|part| (part.nodes.len(), part.edges.len())).collect();
        assert_eq!(sizes, [(3, 2), (2, 1), (1, 0)]);
    }

    #[test]
    fn problems_are_the_most_important_nodes() {
        let mut graph = chain(6);
        graph.nodes[5].problem = Some(ProblemKind::Failed);
        graph.nodes.insert(6, Node::default());
        assert_eq!(graph.by_importance(), [5, 4, 3, 0, 1, 2, 6]);
    }

    #[test]
    fn a_long_name_keeps_both_ends() {
        let name = "payments.eu-west.settlements.enriched.v2".to_owned();
        assert_eq!(Node { name, ..Node::default() }.label(), "payments.e…enriched.v2");
    }
}
