"""Runs a real Prometheus with the shipped alert rules."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import yaml

from chaos.harness.node import KILL_ON_PARENT_EXIT
from chaos.harness.ports import free_addresses
from tests.support.deploy.tools import ROOT, tool

# A rule that waits for longer is about a slow trend, and keeps its delay. alerts.test.yaml checks the real delays.
SHORTENED_DELAYS = ("1m", "2m", "5m")
SHORT_DELAY = "2s"
_UNIT_SECONDS = {"m": 60, "h": 3600}


class Prometheus:
    """A client of a running Prometheus."""

    def __init__(self, address: str) -> None:
        self._address = address

    def failing(self, check: str) -> set[str]:
        """Return the instances for which the alert about a health check is firing."""
        alerts = f'ALERTS{{alertname="MeridianHealthCheckFailing",check="{check}",alertstate="firing"}}'
        return {labels["instance"] for labels in self.query(alerts)}

    def query(self, expression: str) -> list[dict[str, str]]:
        """Return the labels of each series in the result of a PromQL expression, or nothing while Prometheus starts."""
        url = f"http://{self._address}/api/v1/query"
        try:
            response = httpx.get(url, params={"query": expression}, timeout=30, trust_env=False, verify=False)
        except httpx.ConnectError:
            return []
        if response.status_code == 503:
            return []
        return [series["metric"] for series in response.raise_for_status().json()["data"]["result"]]


def _shipped_rules() -> Any:
    return yaml.safe_load((ROOT / "deploy/monitoring/alerts.yaml").read_text())


def rules_with_short_delays() -> Any:
    """Return the shipped rules, in which the alerts about sudden failures fire almost at once."""
    rules = _shipped_rules()
    for group in rules["groups"]:
        for rule in group["rules"]:
            if rule.get("for") in SHORTENED_DELAYS:
                rule["for"] = SHORT_DELAY
    return rules


def faster_rules(factor: int) -> Any:
    """Return the shipped rules with every window, step and delay divided by `factor`. Nothing else changes."""

    def divide(duration: re.Match[str]) -> str:
        return f"{int(duration[1]) * _UNIT_SECONDS[duration[2]] // factor}s"

    rules = _shipped_rules()
    for group in rules["groups"]:
        for rule in group["rules"]:
            for key in rule.keys() & {"expr", "for"}:
                rule[key] = re.sub(r"\b(\d+)([mh])\b", divide, rule[key])
    return rules


@contextmanager
def running_prometheus(directory: Path, targets: Mapping[str, str], rules: Any = None) -> Iterator[Prometheus]:
    """Scrape the admin addresses in `targets`, which are keyed by instance name, every three seconds."""
    directory.mkdir(parents=True)
    (directory / "alerts.yaml").write_text(yaml.safe_dump(rules or rules_with_short_delays()))

    instances = [{"targets": [address], "labels": {"instance": name}} for name, address in targets.items()]
    config = {
        "global": {"scrape_interval": "3s", "scrape_timeout": "3s", "evaluation_interval": "1s"},
        "rule_files": ["alerts.yaml"],
        "scrape_configs": [{"job_name": "meridian", "static_configs": instances}],
    }
    (directory / "prometheus.yaml").write_text(yaml.safe_dump(config))

    (address,) = free_addresses(1)
    options = ["--config.file=prometheus.yaml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    command = [*KILL_ON_PARENT_EXIT, tool("prometheus"), *options]
    with (
        (directory / "prometheus.log").open("wb") as log,
        subprocess.Popen(command, cwd=directory, stdout=log, stderr=log, start_new_session=True) as process,
    ):
        try:
            yield Prometheus(address)
        finally:
            process.kill()
