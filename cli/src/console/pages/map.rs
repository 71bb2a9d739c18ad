//! Draws a map of the nodes, with the round-trip times between them.

use std::f64::consts::TAU;

use maud::{Markup, html};
use unibus_proto::v1::{GetStatusResponse, NodeStatus};

use crate::base::time::format_duration;
use crate::console::monitor::Monitor;
use crate::console::ui::Tone;
use crate::operations::cluster::status::{self, is_ready};

/// Centre of the ellipse on which the nodes are drawn, in SVG user units.
const CENTRE: (f64, f64) = (200.0, 125.0);
const RADII: (f64, f64) = (160.0, 95.0);
/// Packet loss, per thousand packets, from which the connection between two nodes is drawn in the warning colour.
const LOSS_WARNING_PER_THOUSAND: u32 = 10;

/// Returns the colour and the label for a node's state: unreachable, ready or not ready.
pub fn node_state_label(node: &NodeStatus) -> (Tone, &'static str) {
    match node {
        NodeStatus { reachable: false, .. } => (Tone::Bad, "unreachable"),
        node if is_ready(node) => (Tone::Good, "ready"),
        _ => (Tone::Warning, "not ready"),
    }
}

/// Draws the nodes on an ellipse, with the links between them. The Nodes page shows the same numbers as a table.
pub fn render_node_map(status: &GetStatusResponse, monitor: &Monitor) -> Markup {
    let count = status.nodes.len();
    let place = |name: &str| {
        let index = status.nodes.iter().position(|node| node.name == name).unwrap_or_default();
        let angle = TAU * index as f64 / count as f64;
        // A triangle has its centre below the middle of its height.
        let shift = if count == 3 { RADII.1 / 4.0 } else { 0.0 };
        let radius = if count == 1 { 0.0 } else { 1.0 };
        let x = CENTRE.0 + radius * RADII.0 * angle.sin();
        let y = CENTRE.1 + shift - radius * RADII.1 * angle.cos();
        (x.round(), y.round())
    };
    html! {
        svg.map viewBox="0 0 400 250" role="img" aria-label="The nodes and the round trips between them" {
            @for link in status::links(status) {
                @let (from, to) = (place(link.ends[0]), place(link.ends[1]));
                @let (tone, words) = match link.round_trip {
                    _ if link.is_silent => (Tone::Bad, "silent".to_owned()),
                    None => (Tone::Neutral, "not measured".to_owned()),
                    Some(time) if link.loss_per_thousand < LOSS_WARNING_PER_THOUSAND => {
                        (Tone::Neutral, format_duration(time))
                    }
                    Some(time) => (Tone::Warning, format!("{}, {} lost", format_duration(time), link.loss())),
                };
                g class={ "link " (tone.class()) } {
                    line x1=(from.0) y1=(from.1) x2=(to.0) y2=(to.1) {}
                    text x=((from.0 + to.0) / 2.0) y=((from.1 + to.1) / 2.0) { (words) }
                }
            }
            @for node in &status.nodes {
                @let (x, y) = place(&node.name);
                @let (tone, word) = match node_state_label(node) {
                    (Tone::Good, _) if monitor.is_drained(node) => (Tone::Warning, "drained"),
                    label => label,
                };
                g class={ "node " (tone.class()) } {
                    rect x=(x - 44.0) y=(y - 24.0) width="88" height="48" rx="10" {}
                    text.name x=(x) y=(y - 7.0) { (node.name) }
                    text x=(x) y=(y + 11.0) { (word) }
                }
            }
        }
    }
}
