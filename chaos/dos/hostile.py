"""The attacks of a hostile project on the capacity that all projects share. It uses only a maintainer's permissions."""

from __future__ import annotations

import json
import math
import multiprocessing
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.client import HTTPException
from itertools import count
from multiprocessing.connection import Connection
from typing import NamedTuple

from chaos.dos.accounts import AccountClient, api, apply, put_index, resource
from chaos.harness import oci
from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, build_manifest, descriptor_of, digest_of

PROJECT = "hostile"
WEBHOOK_REPOSITORY = f"{PROJECT}/events"
SIGNED_REPOSITORY = f"{PROJECT}/signed"
ROBOTS = 4
PAUSE_SECONDS = 0.25  # After each response. The attacks are about the cost of requests, and not about their number.
NO_RESPONSE = 0

_BUNDLE = "application/vnd.dev.sigstore.bundle.v0.3+json"
_EMPTY_CONFIG = descriptor_of(b"{}", "application/vnd.oci.empty.v1+json")
_MANY_TAGS = [f"t{number}" for number in range(100)]
_HOLD_SECONDS = 20.0


class Flood(NamedTuple):
    """An attack with its number of connections at full size. `send` takes a unique number and returns a status."""

    name: str
    connections: int
    send: Callable[[int], int]


class HostileProject:
    """The hostile project. `scale` is the fraction of the full size of each attack.

    `statuses` counts the responses to each attack.
    """

    def __init__(self, maintainer: AccountClient, scale: float) -> None:
        self._maintainer = maintainer
        self._scale = scale
        self._robots = [maintainer.create_robot(PROJECT, f"robot-{number}") for number in range(ROBOTS)]
        self._stop = threading.Event()
        self._numbers = count()
        self._lock = threading.Lock()
        self._anonymous = AccountClient(maintainer.addresses)
        self._top_index = self._leaf_index = self._large_referrer = self._unsigned_image = b""
        self._floods = (
            Flood("catalog requests", 4, self._list_catalog),
            Flood("promotions of large annotations", 2, self._promote_annotations),
            Flood("pushes of 100 tags", 8, self._push_many_tags),
            Flood("pushes of nested indexes", 100, self._push_nested_index),
            Flood("deletions from nested indexes", 8, self._delete_nested_index),
            Flood("oversized webhook events", 1, self._push_oversized_event),
            Flood("unfinished bodies", 100, self._hold_body),
            Flood("event streams", 300, self._hold_stream),
            Flood("junk signatures", 8, self._attach_junk),
            Flood("changes to resources", 8, self._change_resources),
        )
        self.statuses = {flood.name: Counter[int]() for flood in self._floods}

    def prepare(self, public_key: str) -> None:
        """Store the content and the resources that the attacks need. `public_key` is any cosign key, in PEM format.

        Raises:
            UnexpectedStatus: an ordinary push or change was refused.
        """
        self._prepare_nested_indexes()
        self._prepare_catalog()

        robot = self._robots[0]
        subject = descriptor_of(b"subject", IMAGE_INDEX)
        self._large_referrer = build_index([], subject=subject, annotations={"text": "x" * self._scaled(1 << 20)})
        robot.call(put_index(f"{PROJECT}/large", self._large_referrer))

        policy = {"repositories": [SIGNED_REPOSITORY], "require_signature": {"public_keys": [public_key]}}
        self._maintainer.call(apply(resource("AdmissionPolicy", "signed", policy, PROJECT)))
        self._unsigned_image = build_manifest(_EMPTY_CONFIG, [descriptor_of(b"{}")])
        robot.call(oci.post_blob(SIGNED_REPOSITORY, b"{}"))
        robot.call(oci.put_manifest(SIGNED_REPOSITORY, "v1", self._unsigned_image))

    @contextmanager
    def attacking(self) -> Iterator[None]:
        """Run all attacks at once for the duration of the block."""
        threads = [
            threading.Thread(target=self._repeat, args=(flood,), daemon=True)
            for flood in self._floods
            for _ in range(self._scaled(flood.connections))
        ]
        try:
            for thread in threads:
                thread.start()
            yield
        finally:
            self._stop.set()
        for thread in threads:
            thread.join()

    def _repeat(self, flood: Flood) -> None:
        while not self._stop.is_set():
            try:
                status = flood.send(next(self._numbers))
            except OSError, HTTPException:
                status = NO_RESPONSE
            with self._lock:
                self.statuses[flood.name][status] += 1
            self._stop.wait(PAUSE_SECONDS)

    def _scaled(self, full_size: int) -> int:
        return math.ceil(full_size * self._scale)

    def _send(self, request: oci.Request, number: int) -> int:
        status, _ = self._robots[number % ROBOTS].send(request, number)
        return status

    def _prepare_nested_indexes(self) -> None:
        """Push an index that reaches nearly as many references as the state machine follows."""
        width = math.ceil(220 * math.sqrt(self._scale))
        leaves = [build_index([], number=number) for number in range(width)]
        parents = [_index_of(leaves, number) for number in range(width)]
        self._top_index = _index_of(parents, 0)
        self._leaf_index = leaves[0]
        for content in (*leaves, *parents):
            self._robots[0].call(put_index(f"{PROJECT}/nested", content))
        self._robots[0].call(put_index(f"{PROJECT}/nested", self._top_index, "top"))

    def _prepare_catalog(self) -> None:
        """Create long names, and as many globs that are slow to match against them as the registry accepts."""
        for number in range(self._scaled(300)):
            self._send(put_index(f"{PROJECT}/{'a' * 230}{number}", self._leaf_index), 0)
        for number in range(self._scaled(210)):
            stars = 100 if number % 2 else 18  # The shorter glob is the longest that a maintainer may write.
            spec = {"subjects": ["anonymous"], "role": "reader", "repositories": [f"{PROJECT}/{'*a' * stars}z{number}"]}
            self._maintainer.send(apply(resource("RoleBinding", f"glob-{number}", spec, PROJECT)))

        token = json.loads(self._anonymous.call(oci.Request("GET", "/token?scope=registry:catalog:*", 200)))["token"]
        self._anonymous.headers["authorization"] = f"Bearer {token}"

    def _list_catalog(self, number: int) -> int:
        status, _ = self._anonymous.send(oci.list_repositories(1000), number)
        return status

    def _promote_annotations(self, number: int) -> int:
        source = f"{PROJECT}/large@{digest_of(self._large_referrer)}"
        images = [{"source": source, "target": f"{PROJECT}/copy-{number}-{copy}"} for copy in range(15)]
        return self._send(api("POST", "/promotions", images=images), number)

    def _push_many_tags(self, number: int) -> int:
        return self._send(put_index(f"{PROJECT}/tags", build_index([], number=number), *_MANY_TAGS), number)

    def _push_nested_index(self, number: int) -> int:
        return self._send(put_index(f"{PROJECT}/nested", _index_of([self._top_index], number)), number)

    def _delete_nested_index(self, number: int) -> int:
        status, _ = self._maintainer.send(oci.delete_manifest(f"{PROJECT}/nested", digest_of(self._leaf_index)), number)
        return status

    def _push_oversized_event(self, number: int) -> int:
        content = json.dumps({"number": number, "manifests": 200 * [{"digest": "x" * 2000}]}).encode()
        return self._send(oci.put_manifest(WEBHOOK_REPOSITORY, "v1", content, "application/x-note"), number)

    def _hold_body(self, number: int) -> int:
        """Send the first byte of a body, and the second one much later."""

        def slow_body() -> Iterator[bytes]:
            yield b"{"
            self._stop.wait(_HOLD_SECONDS)
            yield b"}"

        headers = {"content-type": "application/json", "content-length": "2"}
        return self._send(oci.Request("POST", "/api/v1/tokens", 200, headers, slow_body()), number)

    def _hold_stream(self, number: int) -> int:
        robot = self._robots[number % ROBOTS]
        request = api("GET", "/events", after="latest").with_headers({"accept": "text/event-stream", **robot.headers})
        with closing(robot.connect(number)) as connection, oci.open_response(connection, request) as response:
            self._stop.wait(_HOLD_SECONDS)
            return response.status

    def _attach_junk(self, number: int) -> int:
        subject = descriptor_of(self._unsigned_image, IMAGE_MANIFEST)
        layers = [descriptor_of(b"{}", _BUNDLE)]
        junk = build_manifest(_EMPTY_CONFIG, layers, artifactType=_BUNDLE, subject=subject, number=number)
        status = self._send(oci.put_manifest(SIGNED_REPOSITORY, digest_of(junk), junk), number)
        self._send(oci.get_manifest(SIGNED_REPOSITORY, "v1"), number)  # This gives its verification a high priority.
        return status

    def _change_resources(self, number: int) -> int:
        rule = resource("TagRule", f"churn-{number % 8}", {"immutable": [f"never-{number}"]}, PROJECT)
        member = {"subjects": [f"group:nobody-{number}"], "role": "reader"}
        binding = resource("RoleBinding", f"churn-{number % 8}", member, PROJECT)
        status, _ = self._maintainer.send(apply(rule if number % 2 else binding), number)
        return status


@contextmanager
def attacking_from_another_process(
    maintainer: AccountClient, scale: float, public_key: str
) -> Iterator[dict[str, Counter[int]]]:
    """Run all attacks for the duration of the block. Afterwards, the yielded dictionary has their `statuses`.

    In the caller's process, the attackers' hundreds of threads would delay its measurements by holding the GIL.

    Raises:
        UnexpectedStatus: an ordinary push or change was refused during the preparation.
    """
    context = multiprocessing.get_context("spawn")
    pipe, attackers_end = context.Pipe()
    process = context.Process(target=_attack_until_told, args=(attackers_end, maintainer, scale, public_key))
    process.start()
    attackers_end.close()
    try:
        if error := pipe.recv():
            raise oci.UnexpectedStatus(error)
        statuses: dict[str, Counter[int]] = {}
        yield statuses
        pipe.send("stop")
        statuses.update(pipe.recv())
    finally:
        process.kill()
        process.join()
        pipe.close()


def _attack_until_told(pipe: Connection, maintainer: AccountClient, scale: float, public_key: str) -> None:
    """Send "" or an error once the attacks have started, and their statuses after the next message."""
    try:
        project = HostileProject(maintainer, scale)
        project.prepare(public_key)
    except oci.UnexpectedStatus as error:
        pipe.send(str(error))
        return

    with project.attacking():
        pipe.send("")
        pipe.recv()  # This raises EOFError if the parent has ended.
    pipe.send(project.statuses)


def _index_of(children: list[bytes], number: int) -> bytes:
    return build_index([descriptor_of(child, IMAGE_INDEX) for child in children], number=number)
