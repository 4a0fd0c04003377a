"""The two checks that keep the quorum during `helm upgrade`.

They use only the standard library and a node's admin port, so they work with the image of any release.
"""

from __future__ import annotations

import argparse
import http.client
import re
import socket
import sys
import time
from collections.abc import Collection, Mapping
from contextlib import closing
from pathlib import Path

REQUEST_SECONDS = 5
RETRY_SECONDS = 1
STABLE_SECONDS = 10  # A member probes the others every 5 s, so its metrics are late to show a failure.
MIN_REDUNDANT_VOTERS = 3  # With fewer voters, every restart interrupts writes.


def get(address: str, path: str) -> tuple[int, str]:
    """Return the status and the body of a response. Unlike urllib, this ignores the proxy variables."""
    with closing(http.client.HTTPConnection(address, timeout=REQUEST_SECONDS)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def check_started(address: str, revision: str, record: Path) -> str:
    """Return the reason why the pod has not started, or "".

    A new revision of the pod must catch up with the leader, so that a rollout stops at a member that cannot rejoin.
    A revision that has done so before only has to run, so that it can serve pulls after a restart without a quorum.
    """
    has_joined = record.exists() and record.read_text() == revision
    status, body = get(address, "/livez" if has_joined else "/readyz")
    if status != http.client.OK:
        return body or f"the node responded with status {status}"

    if not has_joined:
        try:
            record.write_text(revision)
        except OSError as error:  # A node with a full disk still serves pulls.
            sys.stderr.write(f"cannot record the revision: {error}\n")
    return ""


def read_metrics_if_ready(address: str) -> str | None:
    """Return a member's metrics, or None if it is not running or is not part of a quorum."""
    try:
        is_ready = get(address, "/readyz")[0] == http.client.OK
        return get(address, "/metrics")[1] if is_ready else None
    except ConnectionRefusedError:
        return None
    except socket.gaierror as error:
        if error.errno in (socket.EAI_NONAME, socket.EAI_NODATA):
            return None
        raise


def check_quorum(voters: Mapping[str, str], learners: Collection[str]) -> str:
    """Return the reason why the voters must not be restarted one at a time now, or "".

    Args:
        voters: The admin address of each voter of this region, in the order in which they will be restarted.
        learners: The names of the learners and edges of all regions.
    """
    rejoined: set[str] = set()  # The rollout reaches a voter only after the earlier ones have rejoined.
    for name, address in voters.items():
        try:
            metrics = read_metrics_if_ready(address)
        except (OSError, http.client.HTTPException) as error:
            return f"cannot query {name} at {address}: {error}"

        # Restarting a voter that is down costs nothing, and the upgrade may be what repairs it.
        if metrics is not None:
            count = re.search(r"^meridian_voters (\d+)", metrics, re.MULTILINE)
            if count is None:
                return f"{name} does not report the number of voters"
            total = int(count[1])
            reachable = re.findall(r'^meridian_peer_reachable{member="([^"]+)"} 1', metrics, re.MULTILINE)
            remaining = rejoined.union(reachable).difference(learners)
            if total >= MIN_REDUNDANT_VOTERS and len(remaining) <= total // 2:
                return (
                    f"restarting {name} would stop all writes, because only {len(remaining)} of {total} voters would "
                    "remain. Run `meridian status`, and upgrade again when the members are up."
                )
        rejoined.add(name)
    return ""


def wait_for_quorum(voters: Mapping[str, str], learners: Collection[str], seconds: float) -> str:
    """Wait until `check_quorum` has passed for STABLE_SECONDS. Return its reason if it still fails after `seconds`."""
    started_at = failed_at = time.monotonic()
    while True:
        reason = check_quorum(voters, learners)
        now = time.monotonic()
        if reason:
            failed_at = now
            if now - started_at >= seconds:
                return reason
        elif now - failed_at >= STABLE_SECONDS:
            return ""
        time.sleep(RETRY_SECONDS)


def main() -> str:
    """Run one check, and return the reason why it fails, or ""."""
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    started = commands.add_parser("check-started")
    started.add_argument("address")
    started.add_argument("revision")
    started.add_argument("record", type=Path)
    quorum = commands.add_parser("check-quorum")
    quorum.add_argument("--voter", action="append", default=[], help="A voter of this region, as NAME=ADDRESS.")
    quorum.add_argument("--learner", action="append", default=[], help="A learner or an edge of any region.")
    quorum.add_argument("--seconds", type=float, default=0)
    arguments = parser.parse_args()

    if arguments.command == "check-quorum":
        voters = dict(voter.split("=") for voter in arguments.voter)
        return wait_for_quorum(voters, arguments.learner, arguments.seconds)
    try:
        return check_started(arguments.address, arguments.revision, arguments.record)
    except (OSError, http.client.HTTPException) as error:
        return f"the node does not respond: {error}"


if __name__ == "__main__":
    sys.exit(main() or None)
