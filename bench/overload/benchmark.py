"""Overload a registry with default settings, and check that its clients wait and do not fail.

Work arrives on a schedule, whether or not earlier work is done. The simulated clients have the requests, the retries
and the patience of containerd and of Docker's classic store. Loads are multiples of the capacity C, which is measured
first. Each scenario gets a new registry:

  burst          0.6 C, 4 C for 15 s, and 0.6 C, with real Docker and Podman among the clients
  lasting        3 C for three minutes beside a quiet project, and then the scenario `matrix`
  matrix         200 images at once to one repository, beside a second repository
  stall          six busy loops for 10 s at 0.8 C
  trickle        200 uploads of 10 kB a second beside other pushes
  calm           the CPU time of a push and of a pull, compared with the revision in --base
  rollout        1,000 clients pull 100 images into a cold region of the WAN lab, with real containerd among them
  cache-rollout  the same through a cold pull-through cache
  peers          the burst on Meridian, distribution and zot, with and without TLS and logins

A failed condition makes the exit status 1, and a missed target does not. The real clients and the rollouts need root.
`.ci/install-clients` and its part `bench` install the programs. A full run takes about 45 minutes.
"""

from __future__ import annotations

import argparse
import gc
import os
import re
import resource
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from statistics import fmean

import uvloop

from bench.comparison.revisions import worktree
from bench.harness.pages import table
from bench.harness.run import BenchmarkRun, InvalidOption
from bench.overload import calm, pushes, rollout
from bench.overload.monitor import monitoring
from bench.overload.real_clients import real_pushers
from bench.overload.report import Result
from bench.overload.sites import PEERS, Setup, running_site
from bench.overload.traffic import measure_capacity, warm_up
from bench.overload.verdicts import Verdict

SCENARIOS = ("burst", "lasting", "matrix", "stall", "trickle", "calm", "rollout", "cache-rollout", "peers")
CAPACITY_SECONDS = 20.0

_AT_CAPACITY = {"lasting": pushes.lasting, "matrix": pushes.matrix, "stall": pushes.stall, "trickle": pushes.trickle}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--only", choices=SCENARIOS, action="append", metavar="SCENARIO", help="run only this scenario (repeatable)"
    )
    parser.add_argument("--regions", type=int, choices=(1, 3), default=3, help="the size of the cluster on loopback")
    parser.add_argument("--engine", choices=("raft", "etcd"), default="raft", help="the log engine")
    parser.add_argument(
        "--registry", choices=("meridian", *PEERS), default="meridian", help="another registry gets only the burst"
    )
    parser.add_argument("--plain", action="store_true", help="use no TLS and no logins")
    parser.add_argument("--no-tls", action="store_true", help="use logins without TLS, as behind a load balancer")
    parser.add_argument("--base", metavar="REV", help="the Git revision with which `calm` compares this tree")
    parser.add_argument("--no-real-clients", action="store_true", help="use only simulated clients")
    parser.add_argument("--keep-logs", action="store_true", help="copy the nodes' logs to overload-logs in --work-dir")
    parser.add_argument("--capacity", type=float, metavar="C", help="for development: do not measure C")
    parser.add_argument("--scale", type=float, default=1.0, help="for development: multiply durations and counts")


class Scenarios:
    """Runs and reports scenarios. It measures the capacity of each kind of registry once."""

    def __init__(self, run: BenchmarkRun) -> None:
        self._run = run
        self._options = options = run.options
        self._setup = Setup(options.registry, options.plain, options.regions, options.engine, options.no_tls)
        self._capacities: dict[Setup, float] = {self._setup: options.capacity} if options.capacity else {}
        self._speeds: dict[Setup, float] = {}
        self._completed_shares: dict[Setup, float] = {}

    def run(self, name: str) -> None:
        if name == "burst":
            self._burst(self._setup)
        elif name == "peers":
            self._compare_with_peers()
        elif name == "calm":
            self._calm()
        elif name in _AT_CAPACITY:
            with self._load(name, self._setup) as load:
                self._report(f"{name}, {self._setup}", uvloop.run(_AT_CAPACITY[name](load)))
        else:
            self._rollout(name, replace(self._setup, regions=3))

    def _report(self, heading: str, result: Result) -> None:
        self._run.report(heading[0].upper() + heading[1:], str(result))
        self._run.failures.extend(
            f"{heading}: {verdict.statement} ({verdict.figures})" for verdict in result.verdicts if verdict.is_failure
        )

    def _log_dir(self, name: str, setup: Setup) -> Path | None:
        directory: Path = self._options.work_dir / "overload-logs" / re.sub(r"\W+", "-", f"{name} {setup}")
        return directory if self._options.keep_logs else None

    @contextmanager
    def _load(self, name: str, setup: Setup) -> Iterator[pushes.Load]:
        with running_site(setup, self._run.directory, self._log_dir(name, setup)) as site:
            warm_image = uvloop.run(warm_up(site))
            if setup not in self._capacities:
                seconds = self._options.scale * CAPACITY_SECONDS
                with monitoring(site) as seen:  # Its requests take CPU time during the scenarios too.
                    self._capacities[setup] = uvloop.run(measure_capacity(site, warm_image, seconds))
                self._speeds[setup] = fmean(seen.speeds)
            print(f"{name}, {setup}: C is {self._capacities[setup]:.2f} images a second", flush=True)
            yield pushes.Load(
                site, warm_image, self._capacities[setup], self._options.scale, self._speeds.get(setup, 0)
            )

    def _burst(self, setup: Setup) -> None:
        with self._load("burst", setup) as load, ExitStack() as stack:
            has_real_clients = load.site.nodes and not self._options.no_real_clients
            real_clients = stack.enter_context(real_pushers(load.site)) if has_real_clients else []
            result, self._completed_shares[setup] = uvloop.run(pushes.burst(load, real_clients))
            self._report(f"burst, {setup}", result)

    def _compare_with_peers(self) -> None:
        rows = []
        targets = []
        for is_plain in (False, True):
            own = replace(self._setup, is_plain=is_plain, has_only_logins=False)
            peers = [Setup(peer, is_plain) for peer in PEERS]
            for setup in (own, *peers):
                if setup not in self._completed_shares:
                    self._burst(setup)
                rows.append([str(setup), f"{self._capacities[setup]:.1f}", f"{self._completed_shares[setup]:.1%}"])
            for peer in peers:
                own_share, peer_share = self._completed_shares[own], self._completed_shares[peer]
                statement = f"Meridian completes twice the share of {peer}"
                figures = f"{own_share:.1%} and {peer_share:.1%}"
                targets.append(Verdict(statement, own_share >= 2 * peer_share, figures, is_target=True))

        details = table(["registry", "C (images/s)", "completed pushes"], rows).strip()
        self._report("comparison", Result("Each registry gets a burst of four times its own C.", targets, details))

    def _calm(self) -> None:
        directory, base = self._run.directory, self._options.base
        with ExitStack() as stack:
            sites = {
                calm.CHANGE: stack.enter_context(
                    running_site(self._setup, directory, self._log_dir("calm", self._setup))
                )
            }
            if base:
                tree = stack.enter_context(worktree(directory, base))
                sites[base] = stack.enter_context(running_site(self._setup, directory, None, tree))
            self._report(f"calm, {self._setup}", uvloop.run(calm.calm(sites, self._options.scale)))

    def _rollout(self, name: str, setup: Setup) -> None:
        result = rollout.rollout(
            setup,
            self._run.directory,
            self._log_dir(name, setup),
            scale=self._options.scale,
            is_cache=name == "cache-rollout",
            has_real_clients=not self._options.no_real_clients,
        )
        self._report(f"{name}, {setup}", result)


def _prepare_generator() -> None:
    """Allow many connections, and run ahead of the registry, because real clients do not wait for its cores."""
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    gc.set_threshold(50_000)  # Each collection visits thousands of waiting clients.
    with suppress(PermissionError):
        # Otherwise each response would interrupt the process that sent it, which a client elsewhere does not.
        os.sched_setscheduler(0, os.SCHED_BATCH | os.SCHED_RESET_ON_FORK, os.sched_param(0))
        os.nice(-10)  # Child processes do not inherit this.


def main(run: BenchmarkRun) -> None:
    options = run.options
    is_meridian = options.registry == "meridian"
    selected = set(options.only or (SCENARIOS if is_meridian else ["burst"]))
    if not is_meridian and selected != {"burst"}:
        raise InvalidOption(f"{options.registry} can run only the scenario `burst`")
    if "lasting" in selected:
        selected.add("matrix")

    _prepare_generator()
    scenarios = Scenarios(run)
    for name in SCENARIOS:
        if name in selected:
            scenarios.run(name)
