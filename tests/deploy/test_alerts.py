"""The alert rules pass their promtool tests, and the rules and dashboards agree with the metrics and the runbook."""

from __future__ import annotations

import json
import re
from itertools import product

import pytest
import yaml

from node.gateway.initial_metrics import create_collectors
from tests.support.deploy.tools import ROOT, run

pytestmark = pytest.mark.e2e

MONITORING = ROOT / "deploy/monitoring"
DASHBOARDS = sorted(MONITORING.glob("dashboards/*.json"))
GROUPS = yaml.safe_load((MONITORING / "alerts.yaml").read_text())["groups"]
RULES = [rule for group in GROUPS for rule in group["rules"] if "alert" in rule]
RECORDS = {rule["record"] for group in GROUPS for rule in group["rules"] if "record" in rule}


@pytest.mark.deploy
def test_promtool_accepts_the_files_and_passes_the_rule_tests() -> None:
    run("promtool", "check", "rules", "alerts.yaml", cwd=MONITORING)
    run("promtool", "check", "config", "prometheus.yaml", cwd=MONITORING)
    run("promtool", "test", "rules", "alerts.test.yaml", cwd=MONITORING)


def test_every_rule_is_fired_by_a_test_with_the_labels_that_its_description_uses() -> None:
    tests = yaml.safe_load((MONITORING / "alerts.test.yaml").read_text())["tests"]
    samples = [each for test in tests for check in test["promql_expr_test"] for each in check.get("exp_samples", ())]
    alerts = [dict(re.findall(r'(\w+)="(.*?)"', each["labels"])) for each in samples]
    fired = {(each["alertname"], each["severity"]): set(each) for each in alerts}
    assert fired.keys() == {(rule["alert"], rule["labels"]["severity"]) for rule in RULES}
    for rule in RULES:
        used = set(re.findall(r"\$labels\.(\w+)", rule["annotations"]["description"]))
        assert used <= fired[rule["alert"], rule["labels"]["severity"]], rule["alert"]


def test_few_alerts_page() -> None:
    assert len(RULES) <= 21
    assert sum(rule["labels"]["severity"] == "critical" for rule in RULES) <= 6


def test_every_alert_links_to_its_own_runbook_entry() -> None:
    entries = re.findall(r"^## (.+)$", (ROOT / "docs/reference/alerts.md").read_text(), re.MULTILINE)
    assert entries == list(dict.fromkeys(rule["alert"] for rule in RULES))
    for rule in RULES:
        assert rule["annotations"]["summary"]
        url = f"https://docs.example.com/meridian/reference/alerts/#{rule['alert'].lower()}"
        assert rule["annotations"]["runbook_url"] == url


def test_alerts_and_dashboards_name_only_existing_metrics() -> None:
    suffixes = {"counter": ["_total"], "gauge": [""], "histogram": ["_bucket", "_sum", "_count"]}
    families = [each.describe()[0] for each in create_collectors()]
    text = "".join(file.read_text() for file in (MONITORING / "alerts.yaml", *DASHBOARDS))
    assert set(re.findall(r"meridian_\w+", text)) <= {
        each.name + end for each in families for end in suffixes[each.type]
    }
    assert set(re.findall(r"meridian:[\w:]+", text)) == RECORDS


@pytest.mark.parametrize("name", ["cluster", "replication", "requests"])
def test_dashboard_panels_are_described_and_do_not_overlap(name: str) -> None:
    dashboard, used = json.loads((MONITORING / f"dashboards/{name}.json").read_text()), set[tuple[int, int]]()
    assert dashboard["uid"] == f"meridian-{name}"
    assert len({panel["id"] for panel in dashboard["panels"]}) == len(dashboard["panels"])
    for panel in dashboard["panels"]:
        assert panel["description"]
        assert panel["fieldConfig"]["defaults"]["unit"]
        assert panel["datasource"]["uid"] == "${datasource}"
        assert not [each for each in panel["targets"] if "vector(" in each["expr"]]
        x, y, width, height = (panel["gridPos"][key] for key in "xywh")
        cells = set(product(range(x, x + width), range(y, y + height)))
        assert x + width <= 24
        assert not cells & used, panel["title"]
        used |= cells
