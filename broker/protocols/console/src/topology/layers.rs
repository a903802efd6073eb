//! Lays out a directed graph in *layers*, which are columns from left to right, by Sugiyama's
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
pub(super) const NODE_HEIGHT: i32 = 62;
/// The distance between the left sides of two layers.
const LAYER_WIDTH: i32 = NODE_WIDTH + 48;
/// The vertical space between two slots of a layer.
const GAP: i32 = 16;
/// How far below the other edges a reversed edge attaches to its nodes, so that the two never
/// coincide.
const REVERSED_OFFSET: i32 = 14;
/// The number of columns in the grid of nodes without edges, which is below the rest.
const GRID_COLUMNS: i32 = 4;
/// How often the layers are sorted from left to right and back.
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
    /// The height of a node, or 0 for a waypoint.
    height: i32,
    /// The vertical position of the slot's center.
    y: i32,
    /// The indexes of the connected slots in the previous layer.
    before: Vec<usize>,
    /// The indexes of the connected slots in the next layer.
    after: Vec<usize>,
}

impl Slot {
    fn x(&self) -> i32 {
        self.layer as i32 * LAYER_WIDTH
    }
}

/// Lays out `count` nodes. Each edge joins two different nodes, given by their indexes.
pub(super) fn lay_out(count: usize, edges: &[(usize, usize)]) -> Layout {
    let node = |layer| Slot { layer, height: NODE_HEIGHT, ..Slot::default() };
    let mut slots: Vec<Slot> = assign_layers(count, edges).into_iter().map(node).collect();
    let routes: Vec<_> = edges.iter().map(|&(from, to)| add_route(&mut slots, from, to)).collect();

    // The connected components are stacked from top to bottom.
    let mut top = 0;
    let mut is_placed = vec![false; slots.len()];
    let mut isolated = Vec::new();
    for node in 0..count {
        if slots[node].before.is_empty() && slots[node].after.is_empty() {
            isolated.push(node);
        } else if !is_placed[node] {
            let layers = component(&slots, node, &mut is_placed);
            top = place(&mut slots, layers, top) + 2 * GAP;
        }
    }

    for (index, node) in (0..).zip(isolated) {
        slots[node].layer = (index % GRID_COLUMNS) as usize;
        slots[node].y = top + index / GRID_COLUMNS * (NODE_HEIGHT + GAP) + NODE_HEIGHT / 2;
    }

    let corner = |slot: &Slot| Point { x: slot.x(), y: slot.y - NODE_HEIGHT / 2 };
    Layout {
        nodes: slots[..count].iter().map(corner).collect(),
        edges: routes.iter().map(|route| path(&slots, route)).collect(),
        width: slots.iter().map(|slot| slot.x() + NODE_WIDTH).max().unwrap_or(0),
        height: slots.iter().map(|slot| slot.y + slot.height / 2).max().unwrap_or(0),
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
    let (left, right) = if is_reversed { (to, from) } else { (from, to) };
    let mut route = vec![left];
    for layer in slots[left].layer + 1..slots[right].layer {
        route.push(slots.len());
        slots.push(Slot { layer, ..Slot::default() });
    }
    route.push(right);
    for pair in route.windows(2) {
        slots[pair[0]].after.push(pair[1]);
        slots[pair[1]].before.push(pair[0]);
    }
    if is_reversed {
        route.reverse();
    }
    route
}

/// Returns the slots that are connected to `start`, by layer, and sets `is_placed` for each of
/// them.
fn component(slots: &[Slot], start: usize, is_placed: &mut [bool]) -> Vec<Vec<usize>> {
    let mut layers: Vec<Vec<usize>> = Vec::new();
    let mut stack = vec![start];
    while let Some(index) = stack.pop() {
        if std::mem::replace(&mut is_placed[index], true) {
            continue;
        }
        let slot = &slots[index];
        layers.resize(layers.len().max(slot.layer + 1), Vec::new());
        layers[slot.layer].push(index);
        stack.extend(slot.before.iter().chain(&slot.after).rev());
    }
    layers
}

/// Sets the vertical positions of one connected component so that it starts at `top`, and returns
/// its bottom.
fn place(slots: &mut [Slot], mut layers: Vec<Vec<usize>>, top: i32) -> i32 {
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

    let all = layers.concat();
    let highest = all.iter().map(|&index| slots[index].y - slots[index].height / 2).min();
    let shift = top - highest.unwrap_or(0);
    for &index in &all {
        slots[index].y += shift;
    }
    all.iter().map(|&index| slots[index].y + slots[index].height / 2).max().unwrap_or(top)
}

/// Moves the slots of a layer toward the mean position of their `neighbors` without overlaps, and
/// sorts `layer` by the result.
fn align(slots: &mut [Slot], layer: &mut [usize], neighbors: fn(&Slot) -> &[usize]) {
    let wanted = |&index: &usize| match neighbors(&slots[index]) {
        [] => (slots[index].y, index),
        all => (all.iter().map(|&other| slots[other].y).sum::<i32>() / all.len() as i32, index),
    };
    let mut targets: Vec<(i32, usize)> = layer.iter().map(wanted).collect();
    targets.sort_by_key(|&(y, _)| y);

    let mut free = i32::MIN;
    let mut excess = 0;
    for (position, &(y, index)) in targets.iter().enumerate() {
        let slot = &mut slots[index];
        slot.y = y.max(free + slot.height / 2);
        free = slot.y + slot.height / 2 + GAP;
        excess += slot.y - y;
        layer[position] = index;
    }
    // Overlaps were resolved downward, so center the layer again.
    for &index in &*layer {
        slots[index].y -= excess / targets.len() as i32;
    }
}

/// Returns the SVG path through a route: curves between layers, and lines within them.
fn path(slots: &[Slot], route: &[usize]) -> String {
    let is_reversed = slots[route[0]].layer > slots[route[1]].layer;
    let (entry, exit) = if is_reversed { (NODE_WIDTH, 0) } else { (0, NODE_WIDTH) };
    let y = |slot: &Slot| slot.y + if is_reversed && slot.height > 0 { REVERSED_OFFSET } else { 0 };
    let mut text = String::new();
    for pair in route.windows(2) {
        let from = &slots[pair[0]];
        let to = &slots[pair[1]];
        let x0 = from.x() + exit;
        let y0 = y(from);
        let x1 = to.x() + entry;
        let y1 = y(to);
        let middle = x0.midpoint(x1);
        let command = if text.is_empty() { 'M' } else { 'L' };
        // Writing to a string cannot fail.
        let _ = write!(text, "{command}{x0} {y0}C{middle} {y0} {middle} {y1} {x1} {y1}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layers(layout: &Layout) -> Vec<i32> {
        layout.nodes.iter().map(|node| node.x / LAYER_WIDTH).collect()
    }

    #[test]
    fn a_chain_is_a_straight_line() {
        let layout = lay_out(3, &[(2, 0), (0, 1)]);
        assert_eq!(layers(&layout), [1, 2, 0]);
        assert_eq!(layout.height, NODE_HEIGHT);
        assert_eq!(layout.edges[0], "M184 31C208 31 208 31 232 31");
        assert_eq!(lay_out(0, &[]), Layout::default());
    }

    #[test]
    fn only_the_edge_that_closes_a_cycle_points_left() {
        let layout = lay_out(4, &[(3, 0), (0, 1), (1, 2), (2, 0)]);
        assert_eq!(layers(&layout), [1, 2, 3, 0]);
        let end = format!(" {} {}", LAYER_WIDTH + NODE_WIDTH, layout.nodes[0].y + 45);
        assert!(layout.edges[3].ends_with(&end), "{layout:?}");
        assert_eq!(layers(&lay_out(2, &[(0, 1), (1, 0)])), [0, 1]);
    }

    #[test]
    fn a_source_is_next_to_its_reader() {
        assert_eq!(layers(&lay_out(4, &[(0, 1), (1, 2), (3, 2)])), [0, 1, 2, 1]);
    }

    #[test]
    fn disconnected_parts_are_stacked_above_isolated_nodes() {
        let layout = lay_out(5, &[(1, 2), (3, 4)]);
        let tops: Vec<_> = layout.nodes.iter().map(|node| node.y).collect();
        assert_eq!(tops, [188, 0, 0, 94, 94]);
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
                    let is_apart = node.x != other.x || (node.y - other.y).abs() > NODE_HEIGHT;
                    assert!(is_apart, "{edges:?}");
                }
            }
        }
    }
}
