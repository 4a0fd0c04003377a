"""Measure what an admission policy costs pulls.

    python -m bench.admission

One node has the same signed and scanned image in two repositories. A policy selects one of them.
"""

from __future__ import annotations

import argparse
import datetime
import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.harness import load
from bench.harness.report import add_page_option, replace_section
from chaos.harness.node import NodeProcess
from tests.support.oci_client import push_blob, push_image, push_manifest
from tests.support.security.advisories import osv_record
from tests.support.security.images import image_of, referrer
from tests.support.security.layers import layer, python_package
from tests.support.security.signing import SigningKey
from tests.support.waiting import eventually

HEADING = "Admission"
ROUNDS = 30
ROUND_SECONDS = 1
PACKAGES = 300
PUSH_PAUSE_SECONDS = 0.1
REPOSITORIES = ("dev/app", "prod/app")


def _prepare(node: NodeProcess) -> None:
    key = SigningKey()
    names = [f"package{number}" for number in range(PACKAGES)]
    records = [osv_record(f"PYSEC-{name}", "PyPI", name, severity="low") for name in names]
    (path := node.directory / "advisories.json").write_text(json.dumps(records))
    command = [sys.executable, "-m", "node.cli", "advisories", "import", str(path)]
    subprocess.run([*command, "--server", f"unix://{node.api_socket}"], check=True, stdout=subprocess.DEVNULL)
    rules = {"require_signature": {"public_keys": [key.public_pem]}, "vulnerabilities": {"deny_severity": "high"}}
    node.apply({"kind": "ScanPolicy", "name": "default", "spec": {"repositories": REPOSITORIES}})
    node.apply({"kind": "AdmissionPolicy", "name": "prod", "spec": {"repositories": ["prod/**"], **rules}})
    image = image_of(layer({path: text for name in names for path, text in python_package(name, "1.0").items()}))
    with node.client() as client:
        for repository in REPOSITORIES:
            for tag, each in (("v1", image), ("signature", referrer(image, key.bundle_signature(image.digest)))):
                for blob in each.blobs:
                    push_blob(client, blob, repository)
                push_manifest(client, tag, each.manifest, repository)
        eventually(lambda: client.get("/v2/prod/app/manifests/v1").is_success)


def _keep_pushing(node: NodeProcess, done: threading.Event) -> None:
    with node.client() as client:
        while not done.wait(PUSH_PAUSE_SECONDS):
            push_image(client, "latest", "other/app")


def _row(node: NodeProcess, label: str) -> str:
    rates = {each: list[float]() for each in REPOSITORIES}
    for repository in (*REPOSITORIES, *reversed(REPOSITORIES)) * (ROUNDS // 2):
        url = f"http://{node.setting('listen.address')}/v2/{repository}/manifests/v1"
        result = load.get(url, connections=16, seconds=ROUND_SECONDS)
        rates[repository].append(result.requests / result.seconds)
    without, with_policy = (statistics.median(each) for each in rates.values())
    low, ratio, high = statistics.quantiles(second / first for first, second in zip(*rates.values(), strict=True))
    return f"| {label} | {without:,.0f} | {with_policy:,.0f} | **{ratio:.2f}x** ({low:.2f} to {high:.2f}) |"


def run(directory: Path) -> str:
    """Measure a node in `directory`, and return the results as Markdown."""
    node = NodeProcess(directory, {"node.gateways": 1, "telemetry.access_log": False})
    done = threading.Event()
    try:
        node.start_and_wait()
        _prepare(node)
        rows = [_row(node, "none")]
        with ThreadPoolExecutor() as pool:
            pushing = pool.submit(_keep_pushing, node, done)
            try:
                rows.append(_row(node, "up to 10 per second"))
            finally:
                done.set()
            pushing.result()
    finally:
        node.kill()
    return (
        f"Sixteen connections pull the manifest of a signed image with {PACKAGES} packages as fast as they can. The "
        f"policy checks its signature and vulnerabilities. The figures are pulls per second, as medians of {ROUNDS} "
        "alternating rounds. The ratio is the median of those of adjacent rounds, with its quartiles. The goal is at "
        "least 0.95x.\n\n"
        "| pushes to another repository | without a policy | with the policy | ratio |\n| --- | ---: | ---: | ---: |\n"
    ) + "".join(f"{row}\n" for row in rows)


def main() -> None:
    """Measure pulls with and without an admission policy, print the results and write them to the results page."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    add_page_option(parser, "security.md")
    page = parser.parse_args().page
    today = datetime.datetime.now(datetime.UTC).date().isoformat()
    load_average = f"load average {os.getloadavg()[0]:.1f} before the run, {os.cpu_count()} cores"
    with tempfile.TemporaryDirectory() as directory:
        markdown = f"`python -m bench.admission`, {today}, {load_average}.\n\n{run(Path(directory))}"
    print(markdown)
    replace_section(page, HEADING, markdown)


if __name__ == "__main__":
    main()
