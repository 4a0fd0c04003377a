"""The cases of the registry comparison. Each case applies one kind of load to one server at a time."""

from __future__ import annotations

import functools
import json
import os
import resource
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from http.client import HTTPConnection

from bench.comparison import dataset, skopeo, small_pushes, whole_pulls
from bench.comparison.dataset import REPOSITORY, TAG
from bench.harness import load
from bench.harness.credentials import LONG_LIST_REPOSITORY, PUSHED_REPOSITORIES, SHORT_LIST_REPOSITORY
from bench.harness.load import KB, MB, LoadResult, SyntheticBlob
from bench.harness.servers import RunningServer, ServerSpec
from chaos.harness import oci
from chaos.harness.images import IMAGE_MANIFEST, digest_of
from chaos.harness.procfs import cpu_seconds
from consensus.system import clock

CLIENTS = (1, 4, 16)
MANIFEST_CLIENTS = (1, 16, 64)
BLOB_SIZES = (4 * KB, 200 * KB, MB, 100 * MB, 1000 * MB)
# The duration of a load, by response size. Loads with smaller responses run for 1 second.
DURATION_BY_SIZE = {100 * MB: 2.0, 1000 * MB: 4.0}
TLS = "TLS"  # The first word in the name of every case that uses TLS and a token.
TLS_CLIENTS = 16
TLS_SECONDS = 2.0
WHOLE_PULL = f"{TLS} whole pull x{TLS_CLIENTS}"
SMALL_PUSH_SECONDS = 4.0
LARGE_PULL_CLIENTS = 4
LISTED_TAGS = 100  # The number of tags in each response of the tag lists over TLS.
PAGED_TAGS = 1000  # The number of tags in the repository from which a page is read.


@dataclass(frozen=True)
class BenchmarkCase:
    """One kind of load.

    `prepare` runs once per server and stores the data that the case reads. `run` applies the load, and receives the
    server and the round number.
    """

    name: str
    unit: str  # "MB/s", or a count per second such as "req/s".
    run: Callable[[RunningServer, int], LoadResult]
    prepare: Callable[[RunningServer], None] = lambda _: None
    seconds: float = 1.0  # The approximate duration.
    supports_file_server: bool = True  # Whether a static file server can run this case too.
    written_bytes: int = 0  # The bytes written to each server in each round.
    needs_go: bool = False  # Whether its load generator is written in Go.

    @property
    def has_tls(self) -> bool:
        """Whether the case runs on the servers with TLS and authentication, instead of the plain ones."""
        return self.name.startswith(TLS)

    def supports(self, product: ServerSpec) -> bool:
        """Return whether the server can run this case."""
        return self.has_tls == product.has_tls and (self.supports_file_server or product.is_registry)


@dataclass(frozen=True)
class Measurement:
    """The result of one run of one case.

    `cpu_seconds` covers all of the server's processes, and `generator_cpu_seconds` the program that applied the load.
    """

    case: str
    server: str
    round: int
    value: float
    p50_ms: float
    p99_ms: float
    requests: int
    bytes: int
    cpu_seconds: float
    generator_cpu_seconds: float = 0.0


def measure(case: BenchmarkCase, server: RunningServer, round_number: int) -> Measurement:
    """Run a case once, after flushing any writes that the previous case left in the page cache."""
    os.sync()
    before = cpu_seconds(server.pid)
    generator_before = _children_cpu_seconds()
    result = case.run(server, round_number)
    cpu_used = cpu_seconds(server.pid) - before
    amount = result.bytes / MB if case.unit == "MB/s" else result.requests
    return Measurement(
        case.name,
        server.name,
        round_number,
        amount / result.seconds,
        result.p50_ms,
        result.p99_ms,
        result.requests,
        result.bytes,
        cpu_used,
        _children_cpu_seconds() - generator_before,
    )


def _children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def all_cases() -> list[BenchmarkCase]:
    """Return every case, with the reads first."""
    return [
        whole_pull_case(),
        *tls_tag_list_cases(),
        *tls_cases(),
        *manifest_cases(),
        *blob_cases(),
        tag_list_case(),
        *push_cases(),
        small_push_case("small images", patch=False),
        small_push_case("small images with PATCH", patch=True),
        small_push_case(f"{TLS} small images", patch=False),
        small_push_case(f"{TLS} small images with PATCH", patch=True),
    ]


def small_push_case(name: str, *, patch: bool) -> BenchmarkCase:
    """Return a case in which each client pushes images of five new layers of 200 KB to a repository of its own."""
    clients = len(PUSHED_REPOSITORIES)

    def run(server: RunningServer, _: int) -> LoadResult:
        return small_pushes.push_repeatedly(
            server, PUSHED_REPOSITORIES, clients=clients, seconds=SMALL_PUSH_SECONDS, patch=patch
        )

    return BenchmarkCase(
        f"{name} x{clients}",
        "images/s",
        run,
        small_pushes.prepare,
        SMALL_PUSH_SECONDS,
        supports_file_server=False,
        written_bytes=500 * MB,  # On average over the servers.
        needs_go=True,
    )


def whole_pull_case() -> BenchmarkCase:
    """Return the case in which each pull opens a connection, logs in, and fetches a manifest and three blobs."""

    def prepare(server: RunningServer) -> None:
        whole_pulls.prepare(server)
        for content in dataset.whole_pull_blobs():
            check_access(server, oci.get_blob(REPOSITORY, content.digest).target)

    def run(server: RunningServer, _: int) -> LoadResult:
        return whole_pulls.pull_repeatedly(server, clients=TLS_CLIENTS, seconds=TLS_SECONDS)

    return BenchmarkCase(WHOLE_PULL, "pulls/s", run, prepare, TLS_SECONDS, needs_go=True)


def tls_tag_list_cases() -> Iterator[BenchmarkCase]:
    """Yield the cases that poll a whole tag list, and a page from the middle of a longer one."""
    yield tls_tag_list_case(f"list of {LISTED_TAGS} tags", SHORT_LIST_REPOSITORY, LISTED_TAGS, skipped=0)
    page_name = f"page of {LISTED_TAGS} of {PAGED_TAGS:,} tags"
    yield tls_tag_list_case(page_name, LONG_LIST_REPOSITORY, PAGED_TAGS, skipped=PAGED_TAGS // 2)


def tls_tag_list_case(name: str, repository: str, stored: int, *, skipped: int) -> BenchmarkCase:
    """Return a case that lists `LISTED_TAGS` of a repository's `stored` tags. It uses `n` and `last` to skip some."""
    tags = dataset.tag_names(stored)
    expected = tags[skipped : skipped + LISTED_TAGS]
    query = f"?n={LISTED_TAGS}&last={tags[skipped - 1]}" if skipped else ""
    path = oci.list_tags(repository).target + query

    def prepare(server: RunningServer) -> None:
        dataset.store_tags(server, repository, stored)
        request = oci.next_page(path)
        with closing(load.connect_to(server)) as connection:
            listed = json.loads(oci.read_body(oci.open_response(connection, request), 200))["tags"]
        if listed != expected:
            raise load.LoadFailed(f"{path} does not list the tags from {expected[0]} to {expected[-1]}")
        check_refusals(server, request)

    run = read_load(lambda: path, TLS_CLIENTS, seconds=TLS_SECONDS)
    return BenchmarkCase(f"{TLS} {name} x{TLS_CLIENTS}", "lists/s", run, prepare, TLS_SECONDS)


def tls_cases() -> Iterator[BenchmarkCase]:
    """Yield the cases that repeat one request of a pull, over TLS and with a bearer token."""
    manifest_path = functools.partial(oci.manifest_path, REPOSITORY, TAG)
    yield tls_case("manifest by tag", manifest_path, len(dataset.image_manifest()), dataset.store_image)
    for size_bytes, clients in ((200 * KB, TLS_CLIENTS), (100 * MB, TLS_CLIENTS), (1000 * MB, LARGE_PULL_CLIENTS)):
        store = functools.partial(dataset.store_blob, size_bytes=size_bytes)
        path = functools.partial(blob_path, size_bytes)
        yield tls_case(f"{format_size(size_bytes)} blob", path, size_bytes, store, clients)


def tls_case(
    name: str,
    path: Callable[[], str],
    size_bytes: int,
    store: Callable[[RunningServer], None],
    clients: int = TLS_CLIENTS,
) -> BenchmarkCase:
    """Return a case that reads one path, whose content has `size_bytes`, and that checks the responses.

    wrk reports only a status of 400 or above, because inspecting each response would slow it down. The number of bytes
    that it received shows that the other responses carried the content.
    """
    seconds = TLS_SECONDS + 1 if size_bytes >= MB else TLS_SECONDS
    read = read_load(path, clients, seconds=seconds, threads=2 if size_bytes >= MB else 1)

    def prepare(server: RunningServer) -> None:
        store(server)
        check_access(server, path())

    def run(server: RunningServer, round_number: int) -> LoadResult:
        result = read(server, round_number)
        if result.bytes < result.requests * size_bytes:
            raise load.LoadFailed(f"{result.requests} responses had only {result.bytes} bytes")
        return result

    unit = "req/s" if size_bytes < 100 * KB else "MB/s"
    return BenchmarkCase(f"{TLS} {name} x{clients}", unit, run, prepare, seconds)


def check_access(server: RunningServer, path: str) -> None:
    """Check that a GET returns 200 and the right content, and 401 if the server's token is missing or altered.

    Raises:
        LoadFailed: the content was not returned.
        UnexpectedStatus: a request with a wrong token was not refused.
    """
    request = oci.Request("GET", path, 200, {"accept": IMAGE_MANIFEST})
    with closing(load.connect_to(server)) as connection:
        response = oci.open_response(connection, request)
        digest = digest_of(response.read())
    if response.status != 200 or response.headers["Docker-Content-Digest"] != digest:
        raise load.LoadFailed(f"{path} returned status {response.status} and content with the digest {digest}")
    check_refusals(server, request)


def check_refusals(server: RunningServer, request: oci.Request) -> None:
    """Raise UnexpectedStatus unless a server that has a token returns 401 if that is missing or altered."""
    if server.token:
        altered_token = server.token[:-10] + "A" * 10
        for token in ("", altered_token):
            with closing(load.connect_to(replace(server, token=token))) as connection:
                oci.read_body(oci.open_response(connection, request), 401)


def blob_path(size_bytes: int) -> str:
    """Return the path of the test blob of this size."""
    return oci.get_blob(REPOSITORY, dataset.blob(size_bytes).digest).target


def manifest_cases() -> Iterator[BenchmarkCase]:
    """Yield the cases that read one manifest, by tag and by digest."""
    for kind, reference in (("tag", TAG), ("digest", digest_of(dataset.image_manifest()))):
        for clients in MANIFEST_CLIENTS:
            run = read_load(functools.partial(oci.manifest_path, REPOSITORY, reference), clients)
            yield BenchmarkCase(f"manifest by {kind} x{clients}", "req/s", run, dataset.store_image)


def blob_cases() -> Iterator[BenchmarkCase]:
    """Yield the cases that read blobs of each size, both whole and as ranges at random offsets.

    A range is 1 MB long, or a quarter of the blob if that is smaller.
    """
    for size_bytes in BLOB_SIZES:
        for length in (size_bytes, min(MB, size_bytes // 4)):
            for clients in CLIENTS:
                yield blob_case(size_bytes, length, clients)


def blob_case(size_bytes: int, length_bytes: int, clients: int) -> BenchmarkCase:
    """Return a case that reads a whole blob, or ranges of it if `length_bytes` is smaller."""
    is_whole_blob = length_bytes == size_bytes
    seconds = DURATION_BY_SIZE.get(length_bytes, 1.0)
    name_prefix = "" if is_whole_blob else f"{format_size(length_bytes)} range of a "
    ranges = "" if is_whole_blob else load.random_ranges(size_bytes, length_bytes)
    # For large responses, one wrk thread cannot read as fast as any of the servers can send.
    threads = 2 if length_bytes >= MB else 1
    return BenchmarkCase(
        f"{name_prefix}{format_size(size_bytes)} blob x{clients}",
        "req/s" if length_bytes < 100 * KB else "MB/s",
        read_load(
            lambda: blob_path(size_bytes),
            clients,
            seconds=seconds,
            extra_script=ranges,
            threads=threads,
        ),
        lambda server: dataset.store_blob(server, size_bytes),
        seconds,
    )


def read_load(
    path: Callable[[], str], clients: int, *, seconds: float = 1.0, extra_script: str = "", threads: int = 1
) -> Callable[[RunningServer, int], LoadResult]:
    """Return a load in which `clients` connections repeatedly GET one path in the repository.

    `path` is a function so that slow digest computations happen only when the case runs.
    """

    def run(server: RunningServer, _: int) -> LoadResult:
        url = server.url + path()
        headers = [f"Accept: {IMAGE_MANIFEST}"]
        if server.token:
            headers.append(f"Authorization: Bearer {server.token}")
        return load.get(
            url, connections=clients, seconds=seconds, headers=headers, extra_script=extra_script, threads=threads
        )

    return run


def tag_list_case() -> BenchmarkCase:
    """Return the case that reads a complete tag list, following the server's pagination."""

    def run(server: RunningServer, _: int) -> LoadResult:
        path = oci.list_tags(dataset.TAGS_REPOSITORY).target
        with closing(load.connect(server.address)) as connection:
            pages, count = load.list_tag_pages(connection, path)
        if count != dataset.TAG_COUNT:
            raise load.LoadFailed(f"{path} lists {count} tags, expected {dataset.TAG_COUNT}")
        result = load.get(
            f"http://{server.address}{path}", connections=4, seconds=1, extra_script=load.round_robin(pages)
        )
        return replace(result, requests=result.requests // len(pages))

    return BenchmarkCase(
        f"list of {dataset.TAG_COUNT:,} tags x4", "lists/s", run, dataset.store_tags, supports_file_server=False
    )


def push_cases() -> Iterator[BenchmarkCase]:
    """Yield the push cases: small and large blobs, over plain HTTP and with skopeo."""
    yield push_case("push of 1 MB blobs x8", upload_with_put, 160, MB)
    yield push_case("push of a 1 GB blob x1", upload_with_patch, 1, 1000 * MB)
    yield push_case("skopeo copy of 40 layers of 1 MB", upload_with_skopeo, 40, MB)
    yield push_case("skopeo copy of a layer of 250 MB", upload_with_skopeo, 1, 250 * MB)


def push_case(
    name: str, send: Callable[[RunningServer, Sequence[SyntheticBlob]], LoadResult], count: int, size_bytes: int
) -> BenchmarkCase:
    """Return a case that pushes `count` blobs of this size, with new content in every round.

    The measured time includes a final sync, so it covers any data that the server has not yet written to disk.
    """

    def run(server: RunningServer, round_number: int) -> LoadResult:
        contents = [SyntheticBlob.create(f"{name} {round_number} {index}", size_bytes) for index in range(count)]
        result = send(server, contents)
        started = clock.monotonic()
        os.sync()
        return replace(result, seconds=result.seconds + clock.monotonic() - started)

    written = count * size_bytes
    return BenchmarkCase(
        name, "MB/s", run, seconds=1 + written / (250 * MB), supports_file_server=False, written_bytes=written
    )


def upload_with_put(server: RunningServer, contents: Sequence[SyntheticBlob]) -> LoadResult:
    """Upload each blob with POST and PUT, using 8 concurrent clients."""

    def upload(connection: HTTPConnection, content: SyntheticBlob) -> None:
        load.upload(connection, REPOSITORY, content, streamed=False)

    return load.run_concurrently(server.address, contents, upload, clients=8)


def upload_with_patch(server: RunningServer, contents: Sequence[SyntheticBlob]) -> LoadResult:
    """Upload the blobs one at a time with POST, PATCH and PUT, as docker does."""

    def upload(connection: HTTPConnection, content: SyntheticBlob) -> None:
        load.upload(connection, REPOSITORY, content)

    return load.run_concurrently(server.address, contents, upload, clients=1)


def upload_with_skopeo(server: RunningServer, contents: Sequence[SyntheticBlob]) -> LoadResult:
    """Push the blobs with skopeo, as the layers of one image in a new repository."""
    return skopeo.push(server, f"bench/{contents[0].digest[-8:]}", contents)


def format_size(size_bytes: int) -> str:
    """Format a size as a whole number of GB, MB or KB, using the largest unit that fits."""
    unit, name = next((unit, name) for unit, name in ((1000 * MB, "GB"), (MB, "MB"), (KB, "KB")) if size_bytes >= unit)
    return f"{size_bytes // unit} {name}"
