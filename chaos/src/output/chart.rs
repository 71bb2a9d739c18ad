//! An HTML page that charts runs: acknowledgement rate and latency, leaders and faults over time. Pure.

use std::collections::BTreeMap;
use std::fmt::Write;

use unibus_proto::id::{GroupId, NodeId};
use unibus_sim_node::history::file::About;
use unibus_sim_node::history::{History, Publish};
use unibus_sim_node::sim::net::host_of;

const WIDTH: f64 = 1_000.0;
/// Width of the labels to the left of the charts.
const MARGIN: f64 = 140.0;
const LANE: f64 = 120.0;
const STRIP: f64 = 12.0;
const BINS: usize = 120;
/// Powers of ten on the latency axis, which goes from 0.1 ms to 10 s.
const DECADES: f64 = 5.0;
const COLORS: [&str; 5] = ["#4477aa", "#ee6677", "#228833", "#ccbb44", "#aa3377"];

const STYLE: &str = "body{font:15px/1.5 system-ui,sans-serif;margin:2em auto;max-width:1000px;padding:0 1em}\
svg{width:100%;height:auto;font:11px system-ui,sans-serif}pre{white-space:pre-wrap}.bad{color:#c00;font-weight:bold}";

/// Renders the runs, one section each.
pub fn page(title: &str, runs: &[(About, History)]) -> String {
    let mut html = format!(
        "<!doctype html><meta charset=utf-8><title>{0}</title><style>{STYLE}</style><h1>{0}</h1>",
        escape(title)
    );
    for (about, history) in runs {
        if about.title != title {
            html += &format!("<h2>{}</h2>", escape(&about.title));
        }
        about.lines.iter().for_each(|line| html += &format!("<p>{}</p>", escape(line)));
        about.broken.iter().for_each(|line| html += &format!("<pre class=bad>{}</pre>", escape(line)));
        html += &Chart::new(history).draw();
    }
    let colors = COLORS.iter().zip(1..).take(3);
    let legend: Vec<_> = colors.map(|(color, node)| format!("<b style=color:{color}>n{node}</b>")).collect();
    html + &format!("<p>Leaders: {}. Grey: faults; point at one to see which.</p>\n", legend.join(" "))
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

struct Chart<'a> {
    history: &'a History,
    from: u64,
    to: u64,
    svg: String,
}

impl<'a> Chart<'a> {
    fn new(history: &'a History) -> Self {
        let from = history.publishes.iter().map(|publish| publish.began).min().unwrap_or_default();
        let last_answer = history.acked().map(|(_, at, _)| at).max().unwrap_or_default();
        let to = history.faults.iter().map(|hit| hit.to).max().unwrap_or_default().max(last_answer).max(from + 1);
        Self { history, from, to, svg: String::new() }
    }

    fn x(&self, at: u64) -> f64 {
        let share = at.saturating_sub(self.from) as f64 / (self.to - self.from) as f64;
        MARGIN + share.min(1.0) * (WIDTH - MARGIN)
    }

    fn draw(mut self) -> String {
        let leaders = self.leaders();
        let height = 2.0 * LANE + 30.0 + STRIP * leaders.len() as f64 + 20.0;
        for hit in &self.history.faults {
            let (x, end) = (self.x(hit.from), self.x(hit.to));
            let (width, what) = ((end - x).max(1.5), escape(&hit.what));
            let band = format!(
                "<rect x={x:.1} y=0 width={width:.1} height={height} fill=#888 fill-opacity=.3><title>{what}</title></rect>"
            );
            self.svg += &band;
        }
        self.rates();
        self.latencies();
        for (lane, (group, changes)) in leaders.iter().enumerate() {
            let y = 2.0 * LANE + 30.0 + STRIP * lane as f64;
            self.text(y + 9.0, &format!("leads {group}"));
            let ends = changes.iter().skip(1).map(|(at, _)| *at).chain([self.to]);
            for ((at, node), end) in changes.iter().zip(ends) {
                let (x, width) = (self.x(*at), self.x(end) - self.x(*at));
                let color = COLORS[(host_of(*node).0 as usize).saturating_sub(1) % COLORS.len()];
                let _ = write!(self.svg, "<rect x={x:.1} y={y} width={width:.1} height=9 fill={color} />");
            }
        }
        let seconds = (self.to - self.from) as f64 / 1e9;
        let _ = write!(self.svg, "<text x={} y={height} text-anchor=end>{seconds:.1} s</text>", WIDTH - 2.0);
        format!("<svg viewBox=\"0 0 {WIDTH} {}\">{}</svg>", height + 4.0, self.svg)
    }

    fn text(&mut self, y: f64, text: &str) {
        let _ = write!(self.svg, "<text x=0 y={y}>{}</text>", escape(text));
    }

    /// Acknowledged messages with the time of their answer, in [`BINS`] equal slices of the run.
    fn bins(&self) -> Vec<Vec<(&'a Publish, u64)>> {
        let mut bins = vec![Vec::new(); BINS];
        for (publish, at, _) in self.history.acked() {
            let bin = (at - self.from) as u128 * BINS as u128 / u128::from(self.to - self.from);
            bins[(bin as usize).min(BINS - 1)].push((publish, at));
        }
        bins
    }

    fn rates(&mut self) {
        let bins = self.bins();
        let most = bins.iter().map(Vec::len).max().unwrap_or_default().max(1);
        let per_second = most as f64 * BINS as f64 * 1e9 / (self.to - self.from) as f64;
        self.text(12.0, "acknowledged");
        self.text(26.0, &format!("{per_second:.0}/s at most"));
        let width = (WIDTH - MARGIN) / BINS as f64;
        for (at, bin) in bins.iter().enumerate() {
            let (x, height) = (MARGIN + width * at as f64, (LANE - 4.0) * bin.len() as f64 / most as f64);
            let y = LANE - height;
            let _ = write!(self.svg, "<rect x={x:.1} y={y:.1} width={width:.1} height={height:.1} fill=#4477aa />");
        }
    }

    fn latencies(&mut self) {
        let bottom = 2.0 * LANE + 20.0;
        self.text(LANE + 32.0, "latency, p50");
        self.text(LANE + 46.0, "and longest");
        let width = (WIDTH - MARGIN) / BINS as f64;
        for decade in 0..=DECADES as i32 {
            let y = bottom - LANE * f64::from(decade) / DECADES;
            let label = ["0.1 ms", "1 ms", "10 ms", "0.1 s", "1 s", "10 s"][decade as usize];
            let _ = write!(self.svg, "<path d=\"M{MARGIN} {y:.1}H{WIDTH}\" stroke=#888 stroke-opacity=.4 />");
            let _ = write!(self.svg, "<text x={} y={y:.1} text-anchor=end>{label}</text>", MARGIN - 3.0);
        }
        for (at, bin) in self.bins().into_iter().enumerate() {
            let mut late: Vec<u64> = bin.iter().map(|(publish, at)| at.saturating_sub(publish.began)).collect();
            late.sort_unstable();
            let x = MARGIN + width * (at as f64 + 0.5);
            for (nanos, color) in [(late.get(late.len() / 2), "#228833"), (late.last(), "#ee6677")] {
                let Some(nanos) = nanos else { continue };
                let decades = (*nanos as f64 / 1e5).max(1.0).log10().min(DECADES);
                let y = bottom - LANE * decades / DECADES;
                let _ = write!(self.svg, "<circle cx={x:.1} cy={y:.1} r=2.5 fill={color} />");
            }
        }
    }

    /// Changes of leader by group: when a new one was first seen, and its node.
    fn leaders(&self) -> BTreeMap<GroupId, Vec<(u64, NodeId)>> {
        let mut leaders = BTreeMap::<GroupId, Vec<(u64, NodeId)>>::new();
        for status in self.history.statuses.iter().filter(|status| status.leads) {
            let changes = leaders.entry(status.group).or_default();
            if changes.last().is_none_or(|(_, node)| *node != status.node) {
                changes.push((status.at, status.node));
            }
        }
        leaders
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use unibus_sim_node::history::testing::publish;
    use unibus_sim_node::history::{Hit, Outcome};

    #[test]
    fn a_page_names_faults_and_what_is_broken_and_lets_no_text_be_markup() {
        let outcome = Outcome::Acked { at: 2_000_000, sequence: 1 };
        let faults = vec![Hit { what: "kill n1 <leads s1>".into(), from: 1, to: 1_000_000 }];
        let history = History { publishes: vec![Publish { outcome, ..publish(1) }], faults, ..History::default() };
        let about = About { title: "one".into(), broken: vec!["I1: \"a\" < b".into()], ..About::default() };
        let html = page("all", &[(about, history)]);
        assert!(html.contains("kill n1 &lt;leads s1&gt;") && html.contains("I1: &quot;a&quot; &lt; b"), "{html}");
        assert!(html.contains("<h2>one</h2>"), "{html}");
        assert!(!page("none", &[Default::default()]).contains("NaN"));
    }
}
