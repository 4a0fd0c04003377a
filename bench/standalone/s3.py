"""Compare a node that stores its blobs in S3 with `aws s3 cp`, using the same S3 server for both.

Each round uploads a new blob with both methods and then downloads it with both. The node's client makes ordinary
registry requests. The AWS CLI uses its fastest mode, which transfers ten parts at a time. Both are timed end to end,
including the start-up time of the CLI.

It needs the packages in requirements-dev.lock and requirements-bench.lock.
"""

from __future__ import annotations

import argparse
import dataclasses
import os
import statistics
import subprocess
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from bench.comparison.goals import GB
from bench.harness import load
from bench.harness.load import SyntheticBlob
from bench.harness.run import BenchmarkRun, require_space
from bench.harness.s3_server import SeaweedServer, seaweed_server
from bench.harness.servers import MERIDIAN, RunningServer, ServerSpec, program, start
from chaos.harness.procfs import cpu_seconds
from consensus.system import clock

HEADING = "Push and pull throughput"
MIN_SPEED_RATIO = 0.8
REPOSITORY = "bench/bucket"
S3_CONFIG = """
[s3]
bucket = "{bucket}"
endpoint = "{endpoint}"
credentials = "{credentials}"
path_style = true
"""


@dataclass(frozen=True)
class TransferTiming:
    """One upload or download of a blob. `server_cpu` is the CPU time of the node alone, in seconds."""

    operation: str  # Either "push" or "pull".
    method: str
    seconds: float
    server_cpu: float = 0.0


def meridian_with_s3(server: SeaweedServer, bucket: str) -> ServerSpec:
    """Return a Meridian server that stores its blobs in a bucket on the S3 server."""
    store = S3_CONFIG.format(endpoint=server.endpoint, credentials=server.credentials, bucket=bucket)
    return dataclasses.replace(MERIDIAN, config=MERIDIAN.config + store)


class AwsCli:
    """Runs `aws s3` commands against an S3 server."""

    def __init__(self, server: SeaweedServer) -> None:
        self._base_command = [program("aws"), "--endpoint-url", server.endpoint, "s3"]
        self._environment = {
            **os.environ,
            "AWS_SHARED_CREDENTIALS_FILE": str(server.credentials),
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def run(self, *arguments: str) -> None:
        """Run `aws s3` with these arguments.

        Raises:
            CalledProcessError: the command failed.
        """
        subprocess.run([*self._base_command, *arguments], env=self._environment, check=True, stdout=subprocess.DEVNULL)


def timed(action: Callable[[], None]) -> float:
    """Flush earlier writes to disk, then run `action` and return its duration in seconds."""
    os.sync()
    started = clock.monotonic()
    action()
    return clock.monotonic() - started


def run_round(number: int, size_bytes: int, node: RunningServer, cli: AwsCli, directory: Path) -> list[TransferTiming]:
    """Push and pull one blob with both the node and the CLI. They take turns at going first."""
    content = SyntheticBlob.create(f"bucket-{number}-{os.getpid()}", size_bytes)
    file = directory / "file"
    downloaded = directory / "back"
    with file.open("wb") as output:
        for block in content.blocks():
            output.write(block)

    s3_url = f"s3://bench/by-command/{number}"

    def via_node(operation: str) -> TransferTiming:
        action = load.upload if operation == "push" else load.download
        cpu_before = cpu_seconds(node.pid)
        with closing(load.connect(node.address)) as connection:
            seconds = timed(lambda: action(connection, REPOSITORY, content))
        return TransferTiming(operation, "node", seconds, cpu_seconds(node.pid) - cpu_before)

    def via_cli(operation: str) -> TransferTiming:
        paths = (str(file), s3_url) if operation == "push" else (s3_url, str(downloaded))
        return TransferTiming(operation, "command", timed(lambda: cli.run("cp", "--quiet", *paths)))

    methods = (via_node, via_cli) if number % 2 else (via_cli, via_node)
    transfers = [method(operation) for operation in ("push", "pull") for method in methods]
    cli.run("rm", "--quiet", s3_url)
    downloaded.unlink()
    return transfers


def format_section(size_bytes: int, transfers: Sequence[TransferTiming]) -> str:
    """Format the results as a Markdown section."""
    lines = [
        "The client, the node and the S3 server share the machine. "
        f"One client transfers one blob of {size_bytes / GB:g} GB. "
        f"Results are medians of {len(transfers) // 4} rounds.",
        "",
        "| operation | node (MB/s) | `aws s3 cp` (MB/s) | ratio | goal | node CPU seconds per GB |",
        "| --- | ---: | ---: | ---: | ---: | ---: |",
    ]
    for operation in ("push", "pull"):
        selected = [transfer for transfer in transfers if transfer.operation == operation]
        by_node = [transfer for transfer in selected if transfer.method == "node"]
        node_seconds = statistics.median(transfer.seconds for transfer in by_node)
        cli_seconds = statistics.median(transfer.seconds for transfer in selected if transfer.method == "command")
        cost = statistics.median(transfer.server_cpu for transfer in by_node)

        speeds = [f"{size_bytes / 1e6 / seconds:,.0f}" for seconds in (node_seconds, cli_seconds)]
        ratio = f"**{cli_seconds / node_seconds:.2f}**"
        lines.append(
            f"| {operation} | {' | '.join(speeds)} | {ratio} | >= {MIN_SPEED_RATIO} | {cost / size_bytes * GB:.1f} |"
        )
    return "\n".join(lines) + "\n"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--megabytes", type=int, default=1000, help="size of each blob, in MB")
    parser.add_argument("--rounds", type=int, default=5, help="number of rounds")


def main(run: BenchmarkRun) -> None:
    size_bytes = run.options.megabytes * 10**6
    require_space(run.directory, (3 * run.options.rounds + 3) * size_bytes)
    node_directory = run.directory / "node"
    node_directory.mkdir()

    transfers: list[TransferTiming] = []
    with seaweed_server(run.directory / "seaweed") as server:
        cli = AwsCli(server)
        cli.run("mb", "s3://bench")
        with start(meridian_with_s3(server, "bench"), node_directory) as node:
            for number in range(run.options.rounds):
                for transfer in run_round(number, size_bytes, node, cli, run.directory):
                    print(transfer, flush=True)
                    transfers.append(transfer)

    run.report(HEADING, format_section(size_bytes, transfers))
