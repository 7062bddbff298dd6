//! The graph of what leads to a topic and what depends on it.

use std::collections::BTreeMap;

use maud::{Markup, html};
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

/// Returns the corner of each node. Its column is the length of the longest path to it.
fn layout(edges: &[LineageEdge]) -> BTreeMap<&LineageNode, (usize, usize)> {
    let mut layers = BTreeMap::<_, usize>::new();
    let mut heights = BTreeMap::<_, usize>::new();
    for edge in std::iter::repeat_n(edges, LAYERS_MAX).flatten() {
        let next = *layers.entry(&edge.from).or_default() + 1;
        layers
            .entry(&edge.to)
            .and_modify(|it| *it = next.max(*it))
            .or_insert(next);
    }
    layers
        .into_iter()
        .map(|(node, layer)| {
            (
                node,
                (
                    1 + layer * COLUMN,
                    *heights
                        .entry(layer)
                        .and_modify(|it| *it += ROW)
                        .or_insert(1),
                ),
            )
        })
        .collect()
}

fn link(node: &LineageNode) -> Option<Location> {
    match node.kind {
        NodeKind::Topic => Some(Location::topic(&node.name)),
        NodeKind::Group => Some(Location::group(&node.name)),
        NodeKind::Job(kind) => Some(Location::job(kind, &node.name)),
        NodeKind::Table | NodeKind::External => None,
    }
}

fn graph(edges: &[LineageEdge], topic: &str) -> Markup {
    let corners = layout(edges);
    let (right, bottom) = corners.values().fold((0, 0), |(right, bottom), (x, y)| {
        (*x.max(&right), *y.max(&bottom))
    });
    let curve = |edge: &LineageEdge| {
        let [(x1, y1), (x2, y2)] = [(&edge.from, WIDTH), (&edge.to, 0)]
            .map(|(node, offset)| (corners[node].0 + offset, corners[node].1 + HEIGHT / 2));
        format!(
            "M{x1} {y1}C{0} {y1} {0} {y2} {x2} {y2}m-6 -4l6 4l-6 4",
            x1.midpoint(x2)
        )
    };
    html! {
        div.scroll {
            svg.lineage width=(right + WIDTH + 1) height=(bottom + HEIGHT + 1) {
                @for edge in edges { path d=(curve(edge)) {} }
                @for (node, (x, y)) in &corners {
                    @let name = visible(&node.name);
                    a.job[matches!(node.kind, NodeKind::Job(_))].current[node.kind == NodeKind::Topic && node.name == topic] href=[link(node)] {
                        title { (name) }
                        rect x=(x) y=(y) width=(WIDTH) height=(HEIGHT) rx="6" {}
                        text.kind x=(x + 10) y=(y + 17) { (node.kind.to_string()) }
                        text x=(x + 10) y=(y + 34) { (format!("{name:.LABEL_CHARS_MAX$}")) @if name.chars().count() > LABEL_CHARS_MAX { "…" } }
                    }
                }
            }
        }
    }
}
