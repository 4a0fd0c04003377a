"""Features do not sleep to wait for the replicated state or the leadership. They use the watch (decision 56).

Every other timer in a feature is listed here with its reason. Commands are clients of the API, and are not checked.
"""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

FEATURES = Path(__file__).parent.parent / "node" / "features"

# For each feature, what each of its timers waits for. That must be real time, or something outside the state.
TIMERS = {
    "content/history": ["the pause between the reads of one share's streams"],
    "identity/access": ["the age of the signing key", "the uses of keys in files"],
    "identity/anomalies": ["the end of a sampling interval"],
    "identity/audit": [
        "the next checkpoint",
        "new records in files",
        "a batch of events to accumulate",
        "the age of a disabled export's cursor",
        "the age of files",
    ],
    "lifecycle/retention": [
        "gateways to flush their pulls",
        "the age of pulls in a file",
        "the retry of a project's run",
    ],
    "lifecycle/rules": ["the rate limit of the report"],
    "lifecycle/usage": [
        "gateways to flush their counts",
        "another process to send them",
        "the next batch",
        "the age of counts",
        "the next report",
    ],
    "lifecycle/webhooks": ["the retry of a delivery", "the retry of a call to the metadata server"],
    "operations/backup": ["the renewal of the destination's lock", "the release of that lock"],
    "operations/divergence": ["the age of the last check", "the hashes of other members"],
    "operations/drills": ["the exit of the runner's process", "the retry of its interruption"],
    "operations/enrollment": ["other members to load their certificates"],
    "operations/faults": ["the fault file", "an injected delay", "the cache of that file", "the expiry of a fault"],
    "operations/members": [
        "a leader on release 0.10",
        "the retry of a membership change",
        "the releases of other members",
    ],
    "operations/regions": ["the health checks, for DNS", "the health checks, for the leadership"],
    "placement/gc": ["the CPU limit of the preview"],
    "placement/intents": ["the pending records in files"],
    "placement/replication": ["blobs to arrive in the store"],
    "placement/settings": ["the configuration of other members"],
    "registries/distribution": ["the retry of a copy"],
    "registries/mirrors": ["the retry of a mirror", "the retry of an image", "a rate limit", "the target to recover"],
    "registries/transfer": ["the next line of progress", "the next update of the progress bar"],
    "security/inspection": ["a child process"],
    "security/scanning": ["an external scanner", "the reachability of members that have jobs"],
}


def timer_lines(source: str) -> list[int]:
    """Return the lines that call `sleep` or `every`, other than `sleep(0)`, which only lets other tasks run."""
    if "sleep" not in source and "every(" not in source:
        return []

    lines = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call):
            function = ast.unparse(node.func).rpartition(".")[2]
            if function in ("sleep", "every") and not ast.unparse(node).endswith("sleep(0)"):
                lines.append(node.lineno)
    return lines


def test_every_timer_in_a_feature_has_a_reason() -> None:
    problems = []
    for package in sorted(FEATURES.glob("*/*/__init__.py")):
        directory = package.parent
        timers = []
        for path in sorted(directory.rglob("*.py")):
            module = path.relative_to(directory)
            if module.parts[0] not in ("cli", "cli.py"):
                timers += [f"{module}:{line}" for line in timer_lines(path.read_text())]

        feature = str(directory.relative_to(FEATURES))
        reasons = TIMERS.get(feature, [])
        if len(timers) != len(reasons):
            problems.append(f"{feature} has the timers {timers}, and the reasons {reasons}")

    assert not problems, "use context.watch or context.until, or update TIMERS:\n" + "\n".join(problems)


@pytest.mark.parametrize("call", ["asyncio.sleep(1)", "sleep(0 if more else 1)", "time.sleep(1)", "context.every(1)"])
def test_check_reports_bad_example(call: str) -> None:
    assert timer_lines(f"asyncio.sleep(0)\n{call}") == [2]
