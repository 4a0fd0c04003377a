"""Measure the CPU time of every operation at the usual size and at ten times that, and compare it with its result.

The operations are those that the product declares for the management API, the registry, the console and the CLI. The
run fails if one is neither measured nor skipped with a reason, or if its CPU time grows more than twice as fast as its
result. A figure is the lowest of up to three calls, in all processes of a standalone node and in the CLI. Both sizes
get the same number of calls, so that a call with empty caches is not compared with a later one. A tag of the repository
with the referrers changes before each call, so that no cached verdict hides the work on that image.
"""

from __future__ import annotations

import argparse
import re
import resource
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import chain, cycle
from pathlib import Path
from typing import NamedTuple

from bench.harness.load import LoadFailed
from bench.harness.pages import table
from bench.harness.run import BenchmarkRun, InvalidOption
from bench.sweep import api, commands, routes
from bench.sweep.dataset import APP, Size
from bench.sweep.site import Scenario, Site, Step, checked, filled_site
from chaos.harness import oci
from consensus.system import clock

FACTOR = 10
MAX_EXCESS = 2.0  # The growth of the CPU time, divided by that of the result.
NOISE_SECONDS = 0.005  # A smaller increase is never reported.
MIN_SECONDS = 0.00001  # A sample can be 0.
ROUNDS = 3
REPEAT_SECONDS = 0.7  # A scenario is not repeated once it has taken this long at the usual size.
SETTLE_SECONDS = 0.005
MAX_SETTLE_SECONDS = 0.5
FINISH_SECONDS = 0.001  # Other processes see a thread's CPU time only once it sleeps, or at the next tick.
SLOWEST = 10

DECLARED = (*api.DECLARED, *routes.DECLARED, *commands.DECLARED)
SKIPPED = api.SKIPPED | routes.SKIPPED | commands.SKIPPED

# The response of these steps only sums up their work, which is FACTOR times as large on the larger node. Each pattern
# must match a whole name.
SUMMARIES = {
    "deletes, restores or copies every item": (
        "api (delete_repository|restore_repository|run_retention|undo_retention_run|promote_images)",
        "cli (backup (create|verify|restore)|image (export|import)|advisories import|apply|diff)",
    ),
    "previews a change to every image": (
        r"api (apply_resources \(dry run .*|plan_replication_policy|preview_retention)",
        "page /policies/preview",
    ),
    "verifies or adds up every item": (
        "api (get_gc_status|delete_unknown_blobs|get_security_totals.*|get_project_totals.*)",
        "page (/security/totals|/start/projects)",
        "cli (audit verify|admin hash)",
    ),
    "searches all names for a text": (r"api (search_tags \(no match\)|search_contents.*)",),
    "checks every platform of an index, or every blob of an image": (
        r"api \w+ \(platforms\)",
        "api (get_image|locate_images|explain_replication_policy)",
    ),
}


class Sample(NamedTuple):
    """The CPU time of a step, and the size of its result. The time is the lowest of `calls`."""

    cpu_seconds: float
    result_bytes: int
    calls: int = 1


class Growth(NamedTuple):
    """The samples of a step at both sizes."""

    name: str
    usual: Sample
    large: Sample

    @property
    def summary_of(self) -> str:
        """The work of the step besides its response, or ""."""
        return next((work for work, names in SUMMARIES.items() if re.fullmatch("|".join(names), self.name)), "")

    @property
    def cpu(self) -> float:
        """The factor by which the CPU time has grown."""
        return self.large.cpu_seconds / max(self.usual.cpu_seconds, MIN_SECONDS)

    @property
    def result(self) -> float:
        """The factor by which the result has grown, which is at least 1."""
        return FACTOR if self.summary_of else max(1, self.large.result_bytes / max(1, self.usual.result_bytes))

    @property
    def is_too_fast(self) -> bool:
        """Whether the CPU time has grown more than twice as fast as the result."""
        is_significant = self.large.cpu_seconds - self.usual.cpu_seconds > NOISE_SECONDS
        return is_significant and self.cpu > MAX_EXCESS * self.result


def scenarios(site: Site) -> Iterator[Scenario]:
    """Yield all scenarios. The reads come first, because writes add events and audit records."""
    groups = (api.reads, routes.pages, commands.reads, routes.registry, api.writes, commands.copies)
    return chain.from_iterable(group(site) for group in groups)


def measure(
    directory: Path, size: Size, only: str, failures: list[str], usual: Mapping[str, Sample]
) -> dict[str, Sample]:
    """Fill a node, and measure the scenarios that have a step whose name matches the regular expression `only`.

    A scenario that has samples in `usual` runs as often as it did for those.
    """
    samples: dict[str, Sample] = {}
    with filled_site(directory, size) as site:
        known = list(scenarios(site))
        measured = {step.operation for scenario in known for step in scenario}
        failures += [f"{name} is neither measured nor skipped" for name in {*DECLARED} - measured - SKIPPED.keys()]

        retags = cycle([oci.put_manifest(APP, "moving", site.manifest(tag).content) for tag in ("v0", "v1")])
        for scenario in known:
            if any(re.search(only, step.name) for step in scenario):
                try:
                    samples |= _lowest_samples(site, scenario, retags, usual.get(scenario[-1].name))
                except LoadFailed as error:
                    failures.append(str(error))
    return samples


def _lowest_samples(
    site: Site, scenario: Scenario, retags: Iterator[oci.Request], usual: Sample | None
) -> dict[str, Sample]:
    samples = defaultdict[str, list[Sample]](list)
    deadline = clock.monotonic() + REPEAT_SECONDS
    for _ in range(usual.calls if usual else ROUNDS):
        checked(oci.send(site.admin, next(retags)))
        for step in scenario:
            samples[step.name].append(_sample(site, step))
        if usual is None and clock.monotonic() > deadline:
            break
    return {name: min(found)._replace(calls=len(found)) for name, found in samples.items()}


def _sample(site: Site, step: Step) -> Sample:
    site.settle(SETTLE_SECONDS, MAX_SETTLE_SECONDS)
    node_before = site.cpu_seconds()
    own_before = _own_cpu_seconds()
    try:
        result = step.run()
    except LoadFailed as error:
        raise LoadFailed(f"{step.name}: {error}") from error
    client_seconds = _own_cpu_seconds() - own_before if step.operation.startswith("cli ") else 0
    time.sleep(FINISH_SECONDS)
    return Sample(site.cpu_seconds() - node_before + client_seconds, len(result))


def _own_cpu_seconds() -> float:
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def _growth_table(rows: list[Growth]) -> str:
    columns = ["operation", "CPU ms, usual", "ten times", "growth of CPU", "of the result"]
    cells = [
        [
            f"`{row.name}`",
            f"{1000 * row.usual.cpu_seconds:,.1f}",
            f"{1000 * row.large.cpu_seconds:,.1f}",
            f"**{row.cpu:.1f}**" if row.is_too_fast else f"{row.cpu:.1f}",
            f"({row.result:.0f})" if row.summary_of else f"{row.result:.1f}",
        ]
        for row in rows
    ]
    return table(columns, cells) if rows else "None."


def _list_by_reason(reasons: Mapping[str, str]) -> str:
    names = defaultdict(list)
    for name, reason in reasons.items():
        names[reason].append(f"`{name}`")
    return "\n\n".join(f"**It {reason}:** {', '.join(listed)}." for reason, listed in names.items())


def format_results(usual: Size, rows: list[Growth]) -> str:
    """Return the results as Markdown."""
    numbers = ", ".join(f"{number:,} {name}" for name, number in usual._asdict().items())
    slowest_first = sorted(rows, key=lambda row: -row.large.cpu_seconds)
    sections = [
        f"The usual size is {numbers}. The rules are cluster-wide, and there are that many of each of eight kinds. "
        f"{len(rows)} steps were measured. An increase of less than {1000 * NOISE_SECONDS:g} ms counts as noise.",
        "### CPU time that grows more than twice as fast as the result",
        _growth_table([row for row in slowest_first if row.is_too_fast]),
        f"### The {SLOWEST} slowest",
        _growth_table(slowest_first[:SLOWEST]),
        "### Steps whose response only sums up their work",
        "Each is compared with the growth of the data, which the tables show in parentheses.",
        _list_by_reason({row.name: row.summary_of for row in rows if row.summary_of}) or "None.",
        "### All other steps",
        _growth_table(slowest_first[SLOWEST:]),
        "### Skipped operations",
        _list_by_reason(SKIPPED),
    ]
    return "\n\n".join(sections) + "\n"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", default="", metavar="REGEX", help="measure only these steps, such as 'api search_'")
    parser.add_argument("--scale", type=float, default=1.0, help="factor for both sizes, up to 1 (default: 1)")


def main(run: BenchmarkRun) -> None:
    options = run.options
    if not 0 < options.scale <= 1:
        raise InvalidOption("--scale must be above 0 and at most 1")
    try:
        re.compile(options.only)
    except re.error as error:
        raise InvalidOption(f"--only is not a regular expression: {error}") from None

    size = Size().scaled(options.scale)
    failures: list[str] = []
    usual = measure(run.directory / "usual", size, options.only, failures, usual={})
    if not usual and not failures:
        raise InvalidOption(f"--only {options.only} matches no step")
    large = measure(run.directory / "large", size.scaled(FACTOR), options.only, failures, usual)

    rows = [Growth(name, usual[name], large[name]) for name in usual if name in large]
    run.report("Growth of CPU time", format_results(size, rows))
    failures += [f"the CPU time of {row.name} grew {row.cpu:.1f} times" for row in rows if row.is_too_fast]
    run.failures.extend(dict.fromkeys(failures))
