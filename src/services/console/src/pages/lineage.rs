//! The console's lineage page: a graph of the jobs, topics and groups that lead to a topic or
//! depend on it.
//!
//! The analytics service, which runs the jobs, supplies the edges. [`layout`] places the nodes in
//! columns, and [`graph`] draws them as SVG.

use std::collections::BTreeMap;

use maud::{Html, html};
use tailwater_analytics_api::{LineageEdge, LineageNode, NodeKind};

use crate::context::Context;
use crate::error::Result;
use crate::location::Location;
use crate::records::render::visible;
use crate::view::layout::Page;
use crate::view::{card, empty};

/// The size of a node, and the distances between the nodes' corners, in pixels.
const WIDTH: usize = 160;
const HEIGHT: usize = 44;
const COLUMN: usize = 200;
const ROW: usize = 60;
const LABEL_CHARS_MAX: usize = 20;
const LAYERS_MAX: usize = 64;

pub(super) async fn page(cx: &mut Context) -> Result<Page> {
    let topic = cx.location.required("topic")?.to_owned();
    let name = topic.clone();
    let edges = cx
        .console
        .analytics(&cx.session, move |client| client.lineage(&name))
        .await?;
    let body = if edges.is_empty() {
        empty("No job or group that you may see uses this topic.")
    } else {
        graph(&edges, &topic)
    };
    Ok(Page::new(
        &topic,
        card("Lineage", "Records flow from left to right", &body),
    ))
}

/// The top left corner of a node, in pixels.
struct Corner {
    x: usize,
    y: usize,
}

/// Places the nodes in columns. A node's column, or layer, is the length of the longest path to it.
fn layout(edges: &[LineageEdge]) -> BTreeMap<&LineageNode, Corner> {
    // Push each edge's target to the right of its source. The number of passes is fixed, so that
    // this also ends if the graph has a cycle.
    let mut layers = BTreeMap::<_, usize>::new();
    for _ in 0..LAYERS_MAX {
        for edge in edges {
            let source_layer = *layers.entry(&edge.from).or_default();
            let target_layer = layers.entry(&edge.to).or_default();
            *target_layer = (*target_layer).max(source_layer + 1);
        }
    }

    // Stack the nodes of each layer from the top, with a margin of one pixel.
    let mut node_counts = BTreeMap::<_, usize>::new();
    let mut corners = BTreeMap::new();
    for (node, layer) in layers {
        let row = node_counts.entry(layer).or_default();
        corners.insert(
            node,
            Corner {
                x: 1 + layer * COLUMN,
                y: 1 + *row * ROW,
            },
        );
        *row += 1;
    }
    corners
}

fn link(node: &LineageNode) -> Option<Location> {
    match node.kind {
        NodeKind::Topic => Some(Location::topic(&node.name)),
        NodeKind::Group => Some(Location::group(&node.name)),
        NodeKind::Job(kind) => Some(Location::job(kind, &node.name)),
        NodeKind::Table | NodeKind::External => None,
    }
}

/// Draws the graph as SVG, and highlights `topic`.
fn graph(edges: &[LineageEdge], topic: &str) -> Html {
    let corners = layout(edges);
    let right = corners.values().map(|corner| corner.x).max().unwrap_or(0);
    let bottom = corners.values().map(|corner| corner.y).max().unwrap_or(0);

    // An edge is a Bézier curve from the right side of its source to the left side of its target,
    // followed by an arrowhead.
    let curve = |edge: &LineageEdge| {
        let from = &corners[&edge.from];
        let to = &corners[&edge.to];
        let x1 = from.x + WIDTH;
        let y1 = from.y + HEIGHT / 2;
        let x2 = to.x;
        let y2 = to.y + HEIGHT / 2;
        let middle = x1.midpoint(x2);
        format!("M{x1} {y1}C{middle} {y1} {middle} {y2} {x2} {y2}m-6 -4l6 4l-6 4")
    };

    html! {
        div.scroll {
            svg.lineage width=(right + WIDTH + 1) height=(bottom + HEIGHT + 1) {
                @for edge in edges { path d=(curve(edge)) {} }
                @for (node, Corner { x, y }) in &corners {
                    @let name = visible(&node.name);
                    a.job[matches!(node.kind, NodeKind::Job(_))].current[node.kind == NodeKind::Topic && node.name == topic] href=[link(node)] {
                        title { (name) }
                        rect x=(x) y=(y) width=(WIDTH) height=(HEIGHT) rx="6" {}
                        text.kind x=(x + 10) y=(y + 17) { (node.kind.to_string()) }
                        text x=(x + 10) y=(y + 34) {
                            (format!("{name:.LABEL_CHARS_MAX$}"))
                            @if name.chars().count() > LABEL_CHARS_MAX { "…" }
                        }
                    }
                }
            }
        }
    }
}
