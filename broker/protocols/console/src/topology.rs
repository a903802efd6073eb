//! The topology page: a graph of the topics and deployments that the user may see, and of the APIs
//! that those deployments call.
//!
//! The page shows either the whole graph, or the neighborhood of one *focused* node. Records flow
//! from top to bottom, so a long pipeline makes the page longer, but not wider. Each connected part
//! of the graph is a *diagram* of its own, and the browser puts as many side by side as fit.

mod graph;
mod layers;

use askama::Template;
use axum::extract::Query;
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Extension, Router};
use logmill_wire::ops;
use serde::Deserialize;

use crate::broker::{BrokerExt, ErrorResponse};
use crate::form;
use crate::layout::{Frame, Page, render};
use graph::{Graph, Node};
use layers::{NODE_HEIGHT, NODE_WIDTH, Point};

/// The maximum number of nodes that are drawn.
const NODES_MAX: usize = 150;
/// The maximum number of edges that are drawn.
const EDGES_MAX: usize = 400;
/// The default distance from the focused node up to which nodes are shown, in edges.
const STEPS: usize = 2;
/// The width of the widest diagram that is still legible when it shrinks to fit a phone, in pixels.
const PHONE_WIDTH_MAX: i32 = 600;
/// The width of the widest diagram that is still legible when it shrinks to fit a laptop, in pixels.
const LAPTOP_WIDTH_MAX: i32 = 1800;

pub(crate) fn routes() -> Router {
    Router::new().route("/topology", get(show))
}

/// The URL query that selects the part of the graph to show.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Wanted {
    /// The name of a node; empty for the whole graph.
    focus: String,
    /// The distance from the focused node up to which nodes are shown, in edges.
    steps: String,
}

#[derive(Template)]
#[template(path = "topology.html")]
struct Show {
    frame: Frame,
    focus: String,
    steps: usize,
    /// The diagrams in up to two groups: those with edges, and then the single nodes.
    groups: Vec<Vec<Diagram>>,
    /// The names of all nodes that are drawn.
    names: Vec<String>,
    /// The number of edges that are drawn.
    edge_count: usize,
    /// The number of nodes that are left out because of [`NODES_MAX`].
    more_nodes: usize,
    /// The number of edges that are left out because of [`EDGES_MAX`].
    more_edges: usize,
    node_width: i32,
    node_height: i32,
}

/// A connected part of the graph, which is drawn as one SVG image.
struct Diagram {
    nodes: Vec<PlacedNode>,
    edges: Vec<PlacedEdge>,
    width: i32,
    height: i32,
}

impl Diagram {
    fn new(Graph { nodes, edges }: Graph, focus: &str) -> Self {
        let ends: Vec<_> = edges.iter().map(|edge| (edge.from, edge.to)).collect();
        let layout = layers::lay_out(nodes.len(), &ends);
        let edges = edges.iter().zip(layout.edges).map(|(edge, path)| {
            let title = format!("{} → {}", nodes[edge.from].name, nodes[edge.to].name);
            PlacedEdge { class: edge.class, path, title }
        });
        let edges = edges.collect();
        let nodes = nodes.into_iter().zip(layout.nodes);
        let nodes = nodes.map(|(node, at)| PlacedNode { is_focused: node.name == focus, node, at });
        Self { nodes: nodes.collect(), edges, width: layout.width, height: layout.height }
    }

    /// Returns the CSS class that says on which screens the diagram shrinks to fit. On smaller
    /// ones, it keeps its size and scrolls.
    fn class(&self) -> &'static str {
        if self.width <= PHONE_WIDTH_MAX {
            "fits-phone"
        } else if self.width <= LAPTOP_WIDTH_MAX {
            "fits-laptop"
        } else {
            "scrolls"
        }
    }
}

/// A node with the position of its top left corner.
struct PlacedNode {
    node: Node,
    at: Point,
    is_focused: bool,
}

/// An edge with its SVG path and its tooltip.
struct PlacedEdge {
    class: &'static str,
    path: String,
    title: String,
}

async fn show(Extension(broker): BrokerExt, Query(wanted): Query<Wanted>) -> Page {
    let steps = form::parse::<usize>("number of steps", &wanted.steps)?.unwrap_or(STEPS);
    let focus = wanted.focus.trim().to_owned();
    let topics = broker.call_all(ops::TopicLs).await?;
    let deployments = broker.call_all(ops::ModuleLs).await?;
    let history = broker.history(None).await;
    let graph = Graph::new(&topics, &deployments, &history);

    let mut kept = select(&graph, &focus, steps)?;
    let more_nodes = kept.len().saturating_sub(NODES_MAX);
    kept.truncate(NODES_MAX);
    let mut graph = graph.subgraph(&kept);
    let more_edges = graph.edges.len().saturating_sub(EDGES_MAX);
    graph.edges.truncate(EDGES_MAX);

    let diagrams = graph.connected_parts().into_iter().map(|part| Diagram::new(part, &focus));
    let (single_nodes, pipelines): (Vec<Diagram>, Vec<Diagram>) =
        diagrams.partition(|diagram| diagram.edges.is_empty());
    let mut groups = vec![pipelines, single_nodes];
    groups.retain(|group| !group.is_empty());

    render(&Show {
        frame: Frame::new(&*broker, "/topology", "Topology"),
        focus,
        steps,
        groups,
        names: graph.nodes.iter().map(|node| node.name.clone()).collect(),
        edge_count: graph.edges.len(),
        more_nodes,
        more_edges,
        node_width: NODE_WIDTH,
        node_height: NODE_HEIGHT,
    })
}

/// Returns the indexes of the nodes to show, the most important first. Fails if no node has the
/// name `focus`.
fn select(graph: &Graph, focus: &str, steps: usize) -> Result<Vec<usize>, ErrorResponse> {
    if focus.is_empty() {
        return Ok(graph.by_importance());
    }
    // A topic and a deployment may have the same name.
    let starts = (0..graph.nodes.len()).filter(|&node| graph.nodes[node].name == focus);
    let starts: Vec<usize> = starts.collect();
    if starts.is_empty() {
        let text = format!("the topology has no topic, deployment or API {focus:?}");
        return Err(ErrorResponse::new(StatusCode::NOT_FOUND, text));
    }
    Ok(graph.neighborhood(&starts, steps))
}
