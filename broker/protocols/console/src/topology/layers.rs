//! Lays out a directed graph in *layers*, which are rows from top to bottom, by Sugiyama's
//! method. Does no IO.
//!
//! 1. Edges that close a cycle are *reversed*.
//! 2. Each node gets the layer of its longest path.
//! 3. An edge gets a *waypoint* in each layer that it crosses. Nodes and waypoints are both
//!    *slots*.
//! 4. Each layer is sorted by the positions of its slots' neighbors, in several *sweeps*.
//!
//! The result depends only on the structure of the graph, so nodes stay in place on a live page.
//! All lengths are in pixels.

use std::collections::BTreeSet;
use std::fmt::Write as _;

/// The width of a node, in pixels.
pub(super) const NODE_WIDTH: i32 = 184;
/// The height of a node, in pixels.
pub(super) const NODE_HEIGHT: i32 = 58;
/// The distance between the tops of two layers.
const LAYER_HEIGHT: i32 = NODE_HEIGHT + 34;
/// The horizontal space between two slots of a layer.
const GAP: i32 = 16;
/// How far to the right of the other edges a reversed edge attaches to its nodes, so that the two
/// never coincide.
const REVERSED_OFFSET: i32 = 32;
/// How often the layers are sorted from top to bottom and back.
const SWEEPS: usize = 4;

/// A position in pixels, from the top left.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Point {
    pub(super) x: i32,
    pub(super) y: i32,
}

/// The positions of a graph's nodes and edges, in the order of the input.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Layout {
    /// The top left corner of each node.
    pub(super) nodes: Vec<Point>,
    /// The SVG path of each edge, from its source to its target.
    pub(super) edges: Vec<String>,
    pub(super) width: i32,
    pub(super) height: i32,
}

/// A node or a waypoint of an edge, which occupies a position in one layer.
#[derive(Default)]
struct Slot {
    layer: usize,
    /// The width of a node, or 0 for a waypoint.
    width: i32,
    /// The horizontal position of the slot's center.
    x: i32,
    /// The indexes of the connected slots in the previous layer.
    before: Vec<usize>,
    /// The indexes of the connected slots in the next layer.
    after: Vec<usize>,
}

impl Slot {
    fn top(&self) -> i32 {
        self.layer as i32 * LAYER_HEIGHT
    }

    fn left(&self) -> i32 {
        self.x - self.width / 2
    }

    fn right(&self) -> i32 {
        self.x + self.width / 2
    }
}

/// Lays out `count` nodes. Each edge joins two different nodes, given by their indexes.
pub(super) fn lay_out(count: usize, edges: &[(usize, usize)]) -> Layout {
    let node = |layer| Slot { layer, width: NODE_WIDTH, ..Slot::default() };
    let mut slots: Vec<Slot> = assign_layers(count, edges).into_iter().map(node).collect();
    let routes: Vec<_> = edges.iter().map(|&(from, to)| add_route(&mut slots, from, to)).collect();
    place(&mut slots);

    let corner = |slot: &Slot| Point { x: slot.left(), y: slot.top() };
    Layout {
        nodes: slots[..count].iter().map(corner).collect(),
        edges: routes.iter().map(|route| path(&slots, route)).collect(),
        width: slots.iter().map(Slot::right).max().unwrap_or(0),
        height: slots.iter().map(|slot| slot.top() + NODE_HEIGHT).max().unwrap_or(0),
    }
}

/// Sorts the nodes so that only edges that close a cycle point backward. It is the reverse
/// postorder of a depth-first search that starts at the nodes without incoming edges.
fn topological_order(count: usize, edges: &[(usize, usize)]) -> Vec<usize> {
    let mut targets = vec![Vec::new(); count];
    for &(from, to) in edges {
        targets[from].push(to);
    }
    let has_source: BTreeSet<usize> = edges.iter().map(|&(_, to)| to).collect();
    let roots = (0..count).filter(|node| !has_source.contains(node));

    let mut is_seen = vec![false; count];
    let mut order = Vec::new();
    for root in roots.chain(0..count) {
        if std::mem::replace(&mut is_seen[root], true) {
            continue;
        }
        let mut stack = vec![root];
        while let Some(&node) = stack.last() {
            match targets[node].pop() {
                Some(next) if is_seen[next] => {}
                Some(next) => {
                    is_seen[next] = true;
                    stack.push(next);
                }
                None => order.extend(stack.pop()),
            }
        }
    }
    order.reverse();
    order
}

/// Returns the layer of each node. The two ends of an edge are in different layers.
fn assign_layers(count: usize, edges: &[(usize, usize)]) -> Vec<usize> {
    let order = topological_order(count, edges);
    let mut rank = vec![0; count];
    for (position, &node) in order.iter().enumerate() {
        rank[node] = position;
    }

    let mut later = vec![Vec::new(); count];
    for &(from, to) in edges {
        let (first, second) = if rank[from] < rank[to] { (from, to) } else { (to, from) };
        later[first].push(second);
    }

    let mut layers = vec![0_usize; count];
    for &node in &order {
        for &next in &later[node] {
            layers[next] = layers[next].max(layers[node] + 1);
        }
    }

    // A node without incoming edges moves next to its nearest successor.
    for &node in &order {
        let nearest = later[node].iter().map(|&next| layers[next]).min();
        if layers[node] == 0
            && let Some(nearest) = nearest
        {
            layers[node] = nearest - 1;
        }
    }
    layers
}

/// Adds the waypoints of an edge, and returns its slots from source to target.
fn add_route(slots: &mut Vec<Slot>, from: usize, to: usize) -> Vec<usize> {
    let is_reversed = slots[from].layer > slots[to].layer;
    let (upper, lower) = if is_reversed { (to, from) } else { (from, to) };
    let mut route = vec![upper];
    for layer in slots[upper].layer + 1..slots[lower].layer {
        route.push(slots.len());
        slots.push(Slot { layer, ..Slot::default() });
    }
    route.push(lower);
    for pair in route.windows(2) {
        slots[pair[0]].after.push(pair[1]);
        slots[pair[1]].before.push(pair[0]);
    }
    if is_reversed {
        route.reverse();
    }
    route
}

/// Groups the slots by layer. They are in the order of a depth-first search, so that connected
/// slots start near each other.
fn group_by_layer(slots: &[Slot]) -> Vec<Vec<usize>> {
    let mut layers: Vec<Vec<usize>> = Vec::new();
    let mut is_seen = vec![false; slots.len()];
    let mut stack: Vec<usize> = (0..slots.len()).rev().collect();
    while let Some(index) = stack.pop() {
        if std::mem::replace(&mut is_seen[index], true) {
            continue;
        }
        let slot = &slots[index];
        layers.resize(layers.len().max(slot.layer + 1), Vec::new());
        layers[slot.layer].push(index);
        stack.extend(slot.before.iter().chain(&slot.after).rev());
    }
    layers
}

/// Sets the horizontal positions of all slots, so that the leftmost one starts at 0.
fn place(slots: &mut [Slot]) {
    let mut layers = group_by_layer(slots);
    for _ in 0..SWEEPS {
        for layer in &mut layers {
            align(slots, layer, |slot| &slot.before);
        }
        for layer in layers.iter_mut().rev() {
            align(slots, layer, |slot| &slot.after);
        }
    }
    for layer in &mut layers {
        align(slots, layer, |slot| &slot.before);
    }

    let left = slots.iter().map(Slot::left).min().unwrap_or(0);
    for slot in slots {
        slot.x -= left;
    }
}

/// Moves the slots of a layer toward the mean position of their `neighbors` without overlaps, and
/// sorts `layer` by the result.
fn align(slots: &mut [Slot], layer: &mut [usize], neighbors: fn(&Slot) -> &[usize]) {
    let wanted = |&index: &usize| match neighbors(&slots[index]) {
        [] => (slots[index].x, index),
        all => (all.iter().map(|&other| slots[other].x).sum::<i32>() / all.len() as i32, index),
    };
    let mut targets: Vec<(i32, usize)> = layer.iter().map(wanted).collect();
    targets.sort_by_key(|&(x, _)| x);

    let mut free = i32::MIN;
    let mut excess = 0;
    for (position, &(x, index)) in targets.iter().enumerate() {
        let slot = &mut slots[index];
        slot.x = x.max(free + slot.width / 2);
        free = slot.right() + GAP;
        excess += slot.x - x;
        layer[position] = index;
    }
    // Overlaps were resolved to the right, so center the layer again.
    for &index in &*layer {
        slots[index].x -= excess / targets.len() as i32;
    }
}

/// Returns the SVG path through a route: curves between layers, and lines within them.
fn path(slots: &[Slot], route: &[usize]) -> String {
    let is_reversed = slots[route[0]].layer > slots[route[1]].layer;
    let (entry, exit) = if is_reversed { (NODE_HEIGHT, 0) } else { (0, NODE_HEIGHT) };
    let x = |slot: &Slot| slot.x + if is_reversed && slot.width > 0 { REVERSED_OFFSET } else { 0 };
    let mut text = String::new();
    for pair in route.windows(2) {
        let from = &slots[pair[0]];
        let to = &slots[pair[1]];
        let x0 = x(from);
        let y0 = from.top() + exit;
        let x1 = x(to);
        let y1 = to.top() + entry;
        let middle = y0.midpoint(y1);
        let command = if text.is_empty() { 'M' } else { 'L' };
        // Writing to a string cannot fail.
        let _ = write!(text, "{command}{x0} {y0}C{x0} {middle} {x1} {middle} {x1} {y1}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layers(layout: &Layout) -> Vec<i32> {
        layout.nodes.iter().map(|node| node.y / LAYER_HEIGHT).collect()
    }

    #[test]
    fn a_chain_is_a_straight_line_that_is_one_node_wide() {
        let layout = lay_out(3, &[(2, 0), (0, 1)]);
        assert_eq!(layers(&layout), [1, 2, 0]);
        assert_eq!(layout.width, NODE_WIDTH);
        assert_eq!(layout.edges[0], "M92 58C92 75 92 75 92 92");
        assert_eq!(lay_out(0, &[]), Layout::default());
    }

    #[test]
    fn only_the_edge_that_closes_a_cycle_points_up() {
        let layout = lay_out(4, &[(3, 0), (0, 1), (1, 2), (2, 0)]);
        assert_eq!(layers(&layout), [1, 2, 3, 0]);
        let x = layout.nodes[0].x + NODE_WIDTH / 2 + REVERSED_OFFSET;
        let end = format!(" {x} {}", LAYER_HEIGHT + NODE_HEIGHT);
        assert!(layout.edges[3].ends_with(&end), "{layout:?}");
        assert_eq!(layers(&lay_out(2, &[(0, 1), (1, 0)])), [0, 1]);
    }

    #[test]
    fn a_source_is_next_to_its_reader() {
        assert_eq!(layers(&lay_out(4, &[(0, 1), (1, 2), (3, 2)])), [0, 1, 2, 1]);
    }

    #[test]
    fn nodes_of_arbitrary_graphs_are_in_bounds_and_never_overlap() {
        let mut state = 1_usize;
        let mut random = |limit: usize| {
            state = state * 75 % 65_537;
            state % limit
        };
        for count in (2..150).step_by(7) {
            let pairs = (0..random(3 * count)).map(|_| (random(count), random(count)));
            let edges: Vec<_> = pairs.filter(|(from, to)| from != to).collect();
            let layout = lay_out(count, &edges);
            for (index, node) in layout.nodes.iter().enumerate() {
                assert!(node.y >= 0 && node.y + NODE_HEIGHT <= layout.height, "{edges:?}");
                assert!(node.x >= 0 && node.x + NODE_WIDTH <= layout.width, "{edges:?}");
                for other in &layout.nodes[..index] {
                    let is_apart = node.y != other.y || (node.x - other.x).abs() > NODE_WIDTH;
                    assert!(is_apart, "{edges:?}");
                }
            }
        }
    }
}
