//! The reference of metrics, made from a scrape.

use std::collections::{BTreeMap, BTreeSet};

use unibus_broker::api::metrics;
use unibus_broker::service::figures::{ConsumerFigures, RoomFigures};
use unibus_proto::code::ErrorCode;
use unibus_proto::v1::{AttentionTotal, Consumer, ListAttentionResponse, NodeStatus, ReplicaStatus};

use crate::{assert_current, introduction, read};

/// A page of `/metrics` with every metric.
fn scrape() -> String {
    // Series with labels appear once they have a value.
    let mut sample = metrics::Sample { disk_days_left: Some(1.0), ..metrics::Sample::default() };
    sample.status.replicas.push(ReplicaStatus::default());
    sample.state.push((unibus_client::proto::id::GroupId(1), Default::default()));
    sample.certificates.push(("client".into(), 1));
    sample.counted.rejected.insert(ErrorCode::NoLeader, 1);
    sample.peers.push(NodeStatus { reachable: true, ..NodeStatus::default() });
    sample.figures.consumers.push(ConsumerFigures { consumer: Consumer::default(), oldest_ms: Some(1) });
    sample.figures.rooms.push(RoomFigures { subject: "ops.backup".into(), silent_ms: 1 });
    sample.figures.filters.push(("ops.*".parse().expect("a filter"), 1));
    let list = ListAttentionResponse { totals: vec![AttentionTotal::default()], ..ListAttentionResponse::default() };
    metrics::render(&sample, &list).expect("renders")
}

/// The comments with this prefix, by the name of their metric without the suffixes of counters and histograms.
fn described<'a>(scrape: &'a str, prefix: &str) -> BTreeMap<&'a str, &'a str> {
    scrape.lines().filter_map(|line| line.strip_prefix(prefix)?.split_once(' ')).collect()
}

fn labels(scrape: &str, series: &str) -> String {
    let pairs = scrape.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix('{')).unwrap_or_default();
    let names = pairs.split(',').filter_map(|pair| pair.split_once('=')).map(|(name, _)| format!("`{name}`"));
    names.collect::<Vec<_>>().join(", ")
}

#[test]
fn every_metric_is_in_the_reference() {
    let path = "docs/reference/metrics.md";
    let scrape = scrape();
    let types = described(&scrape, "# TYPE ");
    assert!(types.len() > 40, "{types:?}");

    let mut page = introduction(path) + "| Metric | Type | Labels | Meaning |\n|---|---|---|---|\n";
    for (name, help) in described(&scrape, "# HELP ") {
        let kind = types[name];
        let series = if kind == "counter" { format!("{name}_total") } else { name.to_owned() };
        page += &format!("| `{series}` | {kind} | {} | {help} |\n", labels(&scrape, &series));
    }
    assert_current(path, &page);
}

#[test]
fn rules_and_dashboard_name_no_other_metrics() {
    let suffixes = ["", "_total", "_bucket"];
    let known: BTreeSet<String> = described(&scrape(), "# HELP ")
        .keys()
        .flat_map(|name| suffixes.map(|suffix| format!("{name}{suffix}")))
        .collect();
    for file in ["alerts.yaml", "tests.yaml", "dashboard.json"] {
        let text = read(&format!("deploy/monitoring/{file}"));
        let words = text.split(|char: char| !char.is_ascii_alphanumeric() && char != '_');
        let named: BTreeSet<&str> = words.filter(|word| word.starts_with("unibus_")).collect();
        assert!(named.len() > 10, "{file}: {named:?}");
        let unknown: Vec<_> = named.iter().filter(|name| !known.contains(**name)).collect();
        assert!(unknown.is_empty(), "{file} names {unknown:?}, which no node reports");
    }
}
