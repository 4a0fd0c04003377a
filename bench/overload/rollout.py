"""Many machines pull at once in a region of the WAN lab that has none of their layers."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import uvloop

from bench.harness import servers
from bench.harness.run import scratch_directory
from bench.overload import sites
from bench.overload.monitor import monitoring
from bench.overload.real_clients import RealContainerd
from bench.overload.report import Result, format_details
from bench.overload.sites import PULLED_PROJECT, Site
from bench.overload.traffic import PULLS, PUSHES, Traffic, arrival_times, in_closed_loop, require_success
from bench.overload.verdicts import Verdict, none_fails
from chaos.drills.load_clients import Containerd
from chaos.drills.load_images import LoadImage, new_image, random_layer
from chaos.harness import access
from chaos.lab.cluster import Lab, LabSettings, create_lab
from chaos.lab.namespaces import in_namespace
from chaos.lab.topology import load_topology

CLIENTS = 1000
REAL_CLIENTS = 5
IMAGES = 100
LAYERS = (30_000, 300_000, 900_000, 5_000_000)
ARRIVAL_SECONDS = 10.0
MAX_LINK_RATIO = 1.3
ORIGIN, SECOND, COLD = "eu", "us", "ap"  # The second copy of a push goes to the nearest region.

_PUSHING_CLIENTS = 16


def rollout(
    setup: sites.Setup, work_dir: Path, log_dir: Path | None, *, scale: float, is_cache: bool, has_real_clients: bool
) -> Result:
    """Push the images in `ORIGIN`, to the cluster or to the upstream of its cache, and pull them in `COLD`."""
    names = [f"service-{number}" for number in range(max(REAL_CLIENTS, round(scale * IMAGES)))]
    images = [new_image(f"{PULLED_PROJECT}/{name}", [random_layer(size) for size in LAYERS]) for name in names]
    clients = round(scale * CLIENTS)
    with ExitStack() as stack:
        directory = stack.enter_context(scratch_directory(work_dir))
        lab = _start_lab(setup, directory, stack)
        stack.callback(sites.copy_logs, lab.nodes, log_dir)
        site = sites.meridian_site(lab.nodes, setup)
        urls = dict(zip(lab.nodes, site.urls, strict=True))
        if is_cache:
            upstream = _start_upstream(lab, directory / "upstream", stack)
            uvloop.run(
                _push(upstream, [replace(one, repository=name) for one, name in zip(images, names, strict=True)])
            )
        else:
            uvloop.run(_push(replace(site, urls=[urls[ORIGIN]]), images))

        with in_namespace(lab.wan.endpoints[COLD].namespace):
            containerd = RealContainerd(stack) if has_real_clients else None
        sent_before = _bytes_sent_to_cold_region(lab)
        traffic = Traffic(replace(site, urls=[urls[COLD]]))
        # The monitor's threads start first, so they stay outside the region.
        with monitoring(site) as seen, in_namespace(lab.wan.endpoints[COLD].namespace):
            uvloop.run(_pull(traffic, images, clients, scale * ARRIVAL_SECONDS, containerd))
        sent = {region: count - sent_before[region] for region, count in _bytes_sent_to_cold_region(lab).items()}
        link_rate = sum(lab.links[region, COLD].bytes_per_second for region in ([ORIGIN] if is_cache else sent))

    total_bytes = sum(blob.size_bytes for image in images for blob in image.blobs)
    link_seconds = max(total_bytes / link_rate, scale * ARRIVAL_SECONDS)
    seconds = max(outcome.ended or 0.0 for outcome in traffic.outcomes)
    carried = ", ".join(f"{count / 1e6:.0f} MB from {region}" for region, count in sent.items())
    results = [none_fails("pull", traffic.group(PULLS))]
    if containerd:
        results.append(none_fails("pull of real containerd", traffic.group(containerd.name)))
    results += [
        Verdict("the region was cold", sum(sent.values()) >= 0.9 * total_bytes, f"the links carried {carried}"),
        Verdict(
            f"the rollout takes at most {MAX_LINK_RATIO} times what its links need",
            seconds <= MAX_LINK_RATIO * link_seconds and results[0].is_met,
            f"{seconds:.1f} s, or {seconds / link_seconds:.2f} times {link_seconds:.1f} s",
            is_target=True,
        ),
    ]
    source = f"an upstream in {ORIGIN}" if is_cache else f"{ORIGIN} and {SECOND}"
    description = (
        f"{clients} clients like containerd arrive in {COLD} within {scale * ARRIVAL_SECONDS:g} s, and pull "
        f"{len(images)} images of {total_bytes / 1e6:.0f} MB in all. The images are in {source}, from where the links "
        f"carry {link_rate / 1e6:.0f} MB a second."
    )
    return Result(description, results, format_details(traffic, seen))


def _host(lab: Lab, region: str) -> str:
    return lab.nodes[region].address.rpartition(":")[0]


def _start_lab(setup: sites.Setup, directory: Path, stack: ExitStack) -> Lab:
    settings = LabSettings(access_log=True, default_copies=sites.DEFAULT_COPIES, engine=setup.engine)
    (directory / "lab").mkdir()
    lab = stack.enter_context(create_lab(load_topology(), directory / "lab", kind="namespaces", settings=settings))
    security = sites.security_settings(directory, setup)
    for node in lab.nodes.values():
        node.configure({**security, "node.gateways": None, "listen.allow_remote_admin": True})
        node.configure({"outbound.allowed_networks": [_host(lab, ORIGIN)]})
    asyncio.run(lab.start())
    return lab


def _start_upstream(lab: Lab, directory: Path, stack: ExitStack) -> Site:
    """Start distribution in `ORIGIN`, and make it the upstream of the pulled project."""
    host = _host(lab, ORIGIN)
    product = replace(
        servers.DISTRIBUTION_3,
        config=servers.DISTRIBUTION.replace("127.0.0.1", host),
        ready_url=f"http://{host}:$port/v2/",
    )
    directory.mkdir()
    with in_namespace(lab.wan.endpoints[ORIGIN].namespace):
        server = stack.enter_context(servers.start(product, directory))
    url = server.url.replace("127.0.0.1", host)
    access.apply(lab.nodes[ORIGIN], {"kind": "Upstream", "name": "hub", "spec": {"url": url, "prefix": PULLED_PROJECT}})
    return Site([url], [server.pid])


def _bytes_sent_to_cold_region(lab: Lab) -> dict[str, int]:
    counters = lab.counters()
    return {region: counters[region, COLD].bytes or 0 for region in (ORIGIN, SECOND)}


async def _push(site: Site, images: Sequence[LoadImage]) -> None:
    traffic = Traffic(site)
    machine = replace(traffic.machine(0), source="")  # The host reaches the lab from its own address.

    async def push(number: int) -> None:
        await traffic.transfer(PUSHES, machine, images[number], is_push=True)

    await in_closed_loop(range(len(images)), push, _PUSHING_CLIENTS)
    require_success(traffic.outcomes, "the images of the rollout were not pushed")
    print(f"pushed {len(images)} images in {traffic.now():.0f} s", flush=True)


async def _pull(
    traffic: Traffic, images: Sequence[LoadImage], clients: int, seconds: float, containerd: RealContainerd | None
) -> None:
    async def pull(number: int) -> None:
        machine = replace(traffic.machine(number), client=Containerd)
        await traffic.transfer(PULLS, machine, images[number % len(images)], is_push=False)

    async def pull_with_containerd(number: int) -> None:
        assert containerd
        await containerd.pull(traffic, traffic.site.urls[0], images[-1 - number])

    async with asyncio.TaskGroup() as group:
        group.create_task(traffic.send(arrival_times([(seconds, clients / seconds)]), pull))
        if containerd:
            group.create_task(traffic.send(arrival_times([(seconds, REAL_CLIENTS / seconds)]), pull_with_containerd))
