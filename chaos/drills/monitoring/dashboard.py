#!/usr/bin/env python3
"""Evaluates the dashboard's queries with promtool, for a cluster that works for five minutes and then dies."""

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

DASHBOARD = Path(__file__).resolve().parents[3] / "deploy/monitoring/dashboard.json"
NODES = ("a:1", "b:1", "c:1")
LEADERS = {"meta": 1, "s1": 1, "s2": 3}
ALIVE = "4m"
# Within the five minutes for which Prometheus would still return a series that has no staleness marker.
DEAD = "7m"


def series() -> list[dict[str, str]]:
    """The samples of all nodes, one a minute."""
    values = {}
    for node in NODES:
        labels = f'job="unibus", instance="{node}"'
        values[f"up{{{labels}}}"] = "1x5 0x5"
        values[f"unibus_ready{{{labels}}}"] = "1x5 stale"
        values[f"unibus_problems{{{labels}}}"] = "0x5 stale"
        for group, leader in LEADERS.items():
            values[f'unibus_group_leader{{{labels}, group="{group}"}}'] = f"{leader}x5 stale"
    return [{"series": name, "values": samples} for name, samples in values.items()]


def colour(panel: dict[str, Any], value: int) -> str:
    """The colour in which a panel shows a value."""
    steps = panel["fieldConfig"]["defaults"]["thresholds"]["steps"]
    return str([step["color"] for step in steps if step["value"] is None or step["value"] <= value][-1])


def main() -> None:
    """Compares the panels' values and colours with the expected ones."""
    panels = {panel["title"]: panel for panel in json.loads(DASHBOARD.read_text())["panels"]}
    for title, panel in panels.items():
        if panel["type"] == "stat" and not all(target.get("instant") for target in panel["targets"]):
            sys.exit(f"{title}: a range query keeps showing the last value of a dead node")

    nodes = [f'{{job="unibus", instance="{node}"}}' for node in NODES]
    expected = [
        ("Ready", ALIVE, {f"unibus_ready{node}": 1 for node in nodes}),
        ("Ready", DEAD, dict.fromkeys(nodes, 0)),
        ("Groups without a leader", ALIVE, {"{}": 0}),
        ("Groups without a leader", DEAD, {"{}": -1}),
        ("Problems", ALIVE, {"{}": 0}),
        ("Problems", DEAD, {"{}": -1}),
        ("Leaders", ALIVE, {'{leader="1"}': 2, '{leader="3"}': 1}),
        ("Leaders", DEAD, {}),
    ]
    tests = []
    for title, time, values in expected:
        panel = panels[title]
        wanted = "green" if time == ALIVE else "red"
        if panel["type"] == "stat" and any(colour(panel, value) != wanted for value in values.values()):
            sys.exit(f"{title}: not {wanted} after {time}")
        query = panel["targets"][0]["expr"].replace("$job", "unibus")
        samples = [{"labels": labels, "value": value} for labels, value in values.items()]
        tests.append({"expr": query, "eval_time": time, "exp_samples": samples})

    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        json.dump({"tests": [{"interval": "1m", "input_series": series(), "promql_expr_test": tests}]}, file)
        file.flush()
        sys.exit(subprocess.run(["promtool", "test", "rules", file.name], check=False).returncode)


if __name__ == "__main__":
    main()
