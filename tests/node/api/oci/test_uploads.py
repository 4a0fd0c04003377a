"""Tests for blob uploads and mounts through the OCI API."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import apsw
import pytest

from chaos.harness.images import digest_of
from consensus.model.names import Digest, RepositoryName
from consensus.model.rules import QUOTA_KIND
from consensus.state.read.view import ReadTxn
from node.access import ALL_REPOSITORIES, Action, Caller
from node.registry import uploads
from node.telemetry.waits import WaitReason, waiters
from tests.support.consensus.images import resource
from tests.support.gateway.node import InProcessNode, error_code, image, in_process_node
from tests.support.waiting import until

BASE = "http://registry"
UNKNOWN = "sha256:" + "0" * 64
ONE, TWO, THREE = b"a" * 1000, b"b" * 1000, b"c" * 500
WHOLE = ONE + TWO + THREE


class RestrictedCaller(Caller):
    """A caller that may do everything except pull from one repository, or from all repositories at once."""

    def __init__(self, hidden: str) -> None:
        self._hidden = hidden

    def allows(self, action: Action, repositories: str = ALL_REPOSITORIES) -> bool:
        return not (action is Action.PULL and repositories in (ALL_REPOSITORIES, self._hidden))


async def patch(node: InProcessNode, location: str, content: bytes, span: str | None = None) -> tuple[int, str]:
    """Send a chunk, and return the status and the Range header of the response."""
    headers = {"content-range": span} if span else {}
    response = await node.client.patch(location, content=content, headers=headers)
    return response.status_code, response.headers.get("range", "")


async def stored(node: InProcessNode, digest: str, repository: str = "a") -> bytes:
    response = await node.client.get(f"/v2/{repository}/blobs/{digest}")
    assert response.status_code == 200
    return response.content


@pytest.mark.parametrize("algorithm", ["sha256", "sha512"])
async def test_monolithic_post_stores_blob(node: InProcessNode, algorithm: str) -> None:
    digest = digest_of(WHOLE, algorithm)
    response = await node.client.post(f"/v2/team/app/blobs/uploads/?digest={digest}", content=WHOLE)
    assert response.status_code == 201
    assert response.headers["location"] == f"/v2/team/app/blobs/{digest}"
    assert response.headers["docker-content-digest"] == digest
    assert await stored(node, digest, "team/app") == WHOLE
    assert node.open_upload_count() == 0


async def test_post_then_put_stores_blob(node: InProcessNode) -> None:
    started = await node.client.post("/v2/a/blobs/uploads/")
    assert (started.status_code, started.content) == (202, b"")
    assert started.headers["range"] == "0-0"
    location, upload_id = started.headers["location"], started.headers["docker-upload-uuid"]
    assert location.startswith(f"{BASE}/v2/a/blobs/uploads/{upload_id}.")
    digest = digest_of(WHOLE)
    response = await node.client.put(f"{location}?digest={digest}", content=WHOLE)
    assert (response.status_code, response.headers["location"]) == (201, f"/v2/a/blobs/{digest}")
    assert await stored(node, digest) == WHOLE
    assert (await node.client.get(location)).status_code == 404


@pytest.mark.parametrize("last_in_put", [True, False])
async def test_chunked_upload_stores_blob(node: InProcessNode, last_in_put: bool) -> None:
    location, digest = await node.start_upload("a"), digest_of(WHOLE)
    first = await node.client.patch(location, content=ONE, headers={"content-range": "0-999"})
    assert (first.status_code, first.headers["range"], first.content) == (202, "0-999", b"")
    assert first.headers["location"] == f"{BASE}{location}-1000"
    assert await patch(node, location, TWO, "1000-1999") == (202, "0-1999")
    last, headers = (THREE, {"content-range": "2000-2499"}) if last_in_put else (b"", {})
    if not last_in_put:
        assert await patch(node, location, THREE, "2000-2499") == (202, "0-2499")
    response = await node.client.put(f"{location}?digest={digest}", content=last, headers=headers)
    assert response.status_code == 201
    assert await stored(node, digest) == WHOLE


async def test_streamed_patch_without_length_is_accepted(node: InProcessNode) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        for chunk in (ONE, b"", TWO, THREE):
            yield chunk

    location = await node.start_upload("a")
    response = await node.client.patch(location, content=chunks())
    assert (response.status_code, response.headers["range"]) == (202, "0-2499")
    assert (await node.client.put(f"{location}?digest={digest_of(WHOLE)}")).status_code == 201


async def test_digest_algorithm_parameter_is_optional_and_validated(node: InProcessNode) -> None:
    digest = digest_of(WHOLE, "sha512")
    started = await node.client.post("/v2/a/blobs/uploads/?digest-algorithm=sha512")
    response = await node.client.put(f"{started.headers['location']}?digest={digest}", content=WHOLE)
    assert response.status_code == 201
    undeclared = await node.start_upload("a")  # An undeclared algorithm only costs a second pass over the data.
    assert (await node.client.put(f"{undeclared}?digest={digest}", content=WHOLE)).status_code == 201
    assert (await node.client.post("/v2/a/blobs/uploads/?digest-algorithm=")).status_code == 202
    for algorithm in ("md5", "SHA256"):
        response = await node.client.post(f"/v2/a/blobs/uploads/?digest-algorithm={algorithm}")
        assert (response.status_code, error_code(response)) == (400, "DIGEST_INVALID")


async def test_upload_status_reports_received_range(node: InProcessNode) -> None:
    location = await node.start_upload("a")
    for content, expected, suffix in ((b"", "0-0", ""), (b"x", "0-0", ""), (ONE, "0-1000", "-1001")):
        await patch(node, location, content)
        status = await node.client.get(location)
        assert (status.status_code, status.headers["range"], status.content) == (204, expected, b"")
        assert status.headers["location"] == f"{BASE}{location}{suffix}"
        assert status.headers["docker-upload-uuid"] in location
        head = await node.client.head(location)
        assert (head.status_code, head.headers["range"]) == (204, expected)


async def test_upload_status_after_one_byte_keeps_the_offset_of_the_client(node: InProcessNode) -> None:
    """The range 0-0 stands for both no byte and one byte, so it cannot move a client that has sent either."""
    location = await node.start_upload("a")
    await patch(node, location, b"x")
    for suffix in ("", "-1"):
        assert (await node.client.get(location + suffix)).headers["location"] == f"{BASE}{location}{suffix}"


async def test_cancelled_upload_is_unknown(node: InProcessNode) -> None:
    location = await node.start_upload("a")
    await patch(node, location, ONE)
    cancelled = await node.client.delete(location)
    assert (cancelled.status_code, cancelled.content) == (204, b"")
    assert node.open_upload_count() == 0
    for method in ("GET", "PATCH", "PUT", "DELETE"):
        response = await node.client.request(method, f"{location}?digest={UNKNOWN}")
        assert (response.status_code, error_code(response)) == (404, "BLOB_UPLOAD_UNKNOWN")


@pytest.mark.parametrize("span", ["1000-1999", "0-999", "999-1998", "1001-2000", "5000-5999"])
async def test_out_of_order_chunk_returns_416(node: InProcessNode, span: str) -> None:
    location = await node.start_upload("a")
    offset = 0
    if span != "1000-1999":
        await patch(node, location, ONE)
        offset = 1000
    for method, target in (("PATCH", location), ("PUT", f"{location}?digest={digest_of(WHOLE)}")):
        response = await node.client.request(method, target, content=TWO, headers={"content-range": span})
        assert (response.status_code, error_code(response)) == (416, "BLOB_UPLOAD_INVALID")
        assert response.headers["range"] == f"0-{max(offset - 1, 0)}"
        assert response.headers["location"] == BASE + location + ("-1000" if offset else "")
        assert response.json()["errors"][0]["detail"] == {"offset": offset}
    assert (await node.client.get(location)).status_code == 204


async def test_chunk_to_url_beyond_the_received_bytes_returns_416(node: InProcessNode) -> None:
    location = await node.start_upload("a")
    await patch(node, location, ONE)
    assert await patch(node, f"{location}-1001", TWO) == (416, "0-999")


async def test_resent_patch_is_acknowledged_like_the_first_attempt(node: InProcessNode) -> None:
    first_url = location = await node.start_upload("a")
    for content, size_bytes in ((ONE, 1000), (TWO, 2000)):
        for _ in range(2):
            response = await node.client.patch(location, content=content)
            assert (response.status_code, response.headers["range"]) == (202, f"0-{size_bytes - 1}")
            assert response.headers["location"] == f"{BASE}{first_url}-{size_bytes}"
        location = response.headers["location"]
    assert (await node.client.patch(first_url)).headers["location"] == location  # An empty request repeats nothing.
    assert (await node.client.put(f"{location}?digest={digest_of(WHOLE)}", content=THREE)).status_code == 201
    assert await stored(node, digest_of(WHOLE)) == WHOLE


@pytest.mark.parametrize("form", ["bytes {}-{}/*", "bytes {}-{}/2500", "bytes={}-{}", "Bytes {} - {}", "{}-{}/2500"])
async def test_content_range_may_have_unit_and_total(node: InProcessNode, form: str) -> None:
    location = await node.start_upload("a")
    assert await patch(node, location, ONE, form.format(0, 999)) == (202, "0-999")
    assert await patch(node, location, ONE, form.format(0, 999)) == (416, "0-999")
    url, headers = f"{location}?digest={digest_of(WHOLE)}", {"content-range": form.format(1000, 2499)}
    assert (await node.client.put(url, content=TWO + THREE, headers=headers)).status_code == 201


@pytest.mark.parametrize("span", ["0--1", "0-0", "bytes */0"])
async def test_empty_chunk_may_have_content_range(node: InProcessNode, span: str) -> None:
    location = await node.start_upload("a")
    assert await patch(node, location, b"", span) == (202, "0-0")
    response = await node.client.put(f"{location}?digest={digest_of(b'')}", headers={"content-range": span})
    assert response.status_code == 201


async def test_malformed_content_range_returns_400(node: InProcessNode, subtests: pytest.Subtests) -> None:
    spans = ["items 0-999/*", "0-499,500-999", "-999", "0", "999-0", "x-y", "0-999\u0660", "+0-999"]
    location = await node.start_upload("a")

    for span in spans:
        with subtests.test(repr(span)):
            for method in ("PATCH", "PUT"):
                response = await node.client.request(
                    method, f"{location}?digest={UNKNOWN}", content=ONE, headers={b"content-range": span.encode()}
                )
                assert (response.status_code, error_code(response)) == (400, "BLOB_UPLOAD_INVALID")


async def test_content_range_must_match_body_length(node: InProcessNode) -> None:
    async def chunks(count: int) -> AsyncIterator[bytes]:
        for _ in range(count):
            yield b"x" * 100

    location = await node.start_upload("a")
    response = await node.client.patch(location, content=ONE, headers={"content-range": "0-998"})
    assert (response.status_code, error_code(response)) == (400, "SIZE_INVALID")
    for count in (9, 11):
        location = await node.start_upload("a")
        response = await node.client.patch(location, content=chunks(count), headers={"content-range": "0-999"})
        assert (response.status_code, error_code(response)) == (400, "SIZE_INVALID")
        assert (await node.client.get(location)).headers["range"] == f"0-{min(count, 10) * 100 - 1}"


async def test_digest_mismatch_discards_upload(node: InProcessNode) -> None:
    location = await node.start_upload("a")
    for method, target in (("PUT", f"{location}?digest={UNKNOWN}"), ("POST", f"/v2/a/blobs/uploads/?digest={UNKNOWN}")):
        response = await node.client.request(method, target, content=WHOLE)
        assert (response.status_code, error_code(response)) == (400, "DIGEST_INVALID")
        assert response.json()["errors"][0]["detail"] == {"expected": UNKNOWN, "actual": digest_of(WHOLE)}
    assert (await node.client.get(location)).status_code == 404
    assert node.open_upload_count() == 0


@pytest.mark.parametrize("digest", ["", "x", "sha256:x", "sha256:" + "F" * 64, "sha256:..%2fx"])
async def test_invalid_digest_returns_400_and_keeps_upload(node: InProcessNode, digest: str) -> None:
    location = await node.start_upload("a")
    for method, target in [
        ("PUT", f"{location}?digest={digest}"),
        ("PUT", f"{location}"),
        ("POST", f"/v2/a/blobs/uploads/?digest={digest or 'x'}"),
    ]:
        response = await node.client.request(method, target, content=b"")
        assert (response.status_code, error_code(response)) == (400, "DIGEST_INVALID")
    assert (await node.client.get(location)).status_code == 204


async def test_post_with_digest_but_no_content_starts_upload(node: InProcessNode) -> None:
    for digest, status in ((digest_of(b""), 201), ("", 202), (digest_of(ONE), 202)):
        response = await node.client.post(f"/v2/a/blobs/uploads/?digest={digest}")
        assert response.status_code == status
    assert (await node.client.put(f"{response.headers['location']}?digest={digest}", content=ONE)).status_code == 201


async def test_conflicting_digest_parameters_return_400(node: InProcessNode) -> None:
    one, two = digest_of(ONE), digest_of(TWO)
    response = await node.client.post(f"/v2/a/blobs/uploads/?digest={one}&digest={two}", content=ONE)
    assert (response.status_code, error_code(response)) == (400, "UNSUPPORTED")
    same = await node.client.post(f"/v2/a/blobs/uploads/?digest={one}&digest={one}", content=ONE)
    assert same.status_code == 201


async def test_upload_id_is_bound_to_repository_and_unforgeable(node: InProcessNode) -> None:
    location = await node.start_upload("a")
    token = location.rpartition("/")[2]
    upload_id = token.partition(".")[0]
    forged = [f"/v2/a/blobs/uploads/{name}" for name in (upload_id, token[:-1], f"{token}0", f"..{token}", "x")]
    for path in (f"/v2/b/blobs/uploads/{token}", f"/v2/a/b/blobs/uploads/{token}", *forged):
        for method in ("GET", "PATCH", "PUT", "DELETE"):
            response = await node.client.request(method, f"{path}?digest={UNKNOWN}", content=b"x")
            assert (response.status_code, error_code(response)) == (404, "BLOB_UPLOAD_UNKNOWN")
    assert (await node.client.get(location)).headers["range"] == "0-0"


@pytest.mark.parametrize(("wait_seconds", "max_waiters"), [(0.05, 1), (600.0, 0)])
async def test_concurrent_write_to_upload_returns_409(
    node: InProcessNode, monkeypatch: pytest.MonkeyPatch, wait_seconds: float, max_waiters: int
) -> None:
    monkeypatch.setattr(uploads, "LOCK_WAIT_SECONDS", wait_seconds)
    monkeypatch.setattr(uploads, "MAX_LOCK_WAITERS", max_waiters)
    location = await node.start_upload("a")
    holder = await node.uploads.resume(node.upload_ids.verify(location.rpartition("/")[2], RepositoryName("a")))
    response = await node.client.patch(location, content=ONE)
    assert (response.status_code, error_code(response)) == (409, "BLOB_UPLOAD_INVALID")
    assert response.headers["retry-after"] == "1"
    await holder.suspend()
    assert (await patch(node, location, ONE))[0] == 202


@pytest.mark.usefixtures("short_hold")
async def test_open_upload_limit_returns_429(data_dir: Path) -> None:
    async with in_process_node(data_dir, limits={"uploads": 2}) as node:
        locations = [await node.start_upload("a") for _ in range(2)]
        for target in ("", f"?digest={digest_of(ONE)}", f"?mount={UNKNOWN}&from=b"):
            response = await node.client.post(f"/v2/a/blobs/uploads/{target}", content=b"")
            assert (response.status_code, error_code(response)) == (429, "TOOMANYREQUESTS")
            assert int(response.headers["retry-after"]) >= 1
        assert (await patch(node, locations[0], ONE))[0] == 202


async def test_upload_beyond_the_open_upload_limit_waits_for_room(data_dir: Path, monkeypatch) -> None:
    monkeypatch.setattr("node.registry.uploads._ROOM_POLL_SECONDS", 0.01)
    async with in_process_node(data_dir, limits={"uploads": 1}) as node:
        location = await node.start_upload("a")
        held = asyncio.create_task(node.client.post("/v2/a/blobs/uploads/"))
        assert (await patch(node, location, ONE))[0] == 202
        await until(lambda: waiters[WaitReason.UPLOAD] == 1)
        assert not held.done()
        await node.client.delete(location)
        assert (await held).status_code == 202


async def test_new_upload_waits_for_a_full_backlog_and_started_work_does_not(data_dir: Path, short_hold) -> None:
    async with in_process_node(data_dir) as node:
        await node.push_blob("a", b"{}")
        location = await node.start_upload("a")
        with ExitStack() as writes:
            for _ in range(100):
                writes.enter_context(node.registry.backlogs.writes.item())
            refused = await node.client.post("/v2/a/blobs/uploads/")
            assert (refused.status_code, refused.headers["retry-after"]) == (429, "1")

            mounted = await node.client.post(f"/v2/b/blobs/uploads/?mount={digest_of(b'{}')}&from=a")
            finished = await node.client.put(f"{location}?digest={digest_of(ONE)}", content=ONE)
            manifest = await node.push_manifest("a", "v1", image())
            assert [response.status_code for response in (mounted, finished, manifest)] == [201, 201, 201]


async def test_oversized_blob_returns_413(data_dir: Path) -> None:
    async with in_process_node(data_dir, limits={"blob_bytes": 1500}) as node:
        location = await node.start_upload("a")
        await patch(node, location, ONE)
        for span in ("1000-1999", None):
            assert (await patch(node, location, TWO, span))[0] == 413
        response = await node.client.post(f"/v2/a/blobs/uploads/?digest={digest_of(WHOLE)}", content=WHOLE)
        assert (response.status_code, error_code(response)) == (413, "SIZE_INVALID")
        assert (await node.client.get(location)).headers["range"] == "0-999"


async def test_oversized_content_length_is_rejected_before_body_is_read(data_dir: Path) -> None:
    async with in_process_node(data_dir, limits={"blob_bytes": 1500}) as node:
        location = await node.start_upload("a")
        read = 0

        async def chunks() -> AsyncIterator[bytes]:
            nonlocal read
            for _ in range(3):
                read += 1
                yield b"x" * 600

        for method, path in (
            ("POST", f"/v2/a/blobs/uploads/?digest={UNKNOWN}"),
            ("PATCH", location),
            ("PUT", f"{location}?digest={UNKNOWN}"),
        ):
            response = await node.client.request(method, path, content=chunks(), headers={"content-length": "1800"})
            assert (response.status_code, error_code(response)) == (413, "SIZE_INVALID")
        assert read == 0
        assert (await node.client.get(location)).headers["range"] == "0-0"


async def test_full_disk_rejects_uploads_but_serves_pulls(data_dir: Path) -> None:
    async with in_process_node(data_dir) as node:
        digest = await node.push_blob("a", ONE)
    async with in_process_node(data_dir, storage={"min_free_bytes": 2**62}) as node:
        for target in ("", f"?digest={digest_of(TWO)}"):
            response = await node.client.post(f"/v2/a/blobs/uploads/{target}", content=TWO)
            assert (response.status_code, error_code(response)) == (507, "STORAGE_FULL")
        assert await stored(node, digest) == ONE
    assert node.open_upload_count() == 0


@pytest.mark.parametrize("method", ["POST", "PATCH", "PUT"])
async def test_upload_that_cannot_fit_on_the_disk_is_refused_before_its_body_is_read(
    data_dir: Path, method: str
) -> None:
    async def body() -> AsyncIterator[bytes]:
        pytest.fail("the body was requested")
        yield b""

    async with in_process_node(data_dir, limits={"blob_bytes": 2**50}) as node:
        location = "/v2/a/blobs/uploads/" if method == "POST" else await node.start_upload("a")
        headers = {"content-length": str(2**49)}
        response = await node.client.request(
            method, f"{location}?digest={digest_of(ONE)}", content=body(), headers=headers
        )
        assert (response.status_code, error_code(response)) == (507, "STORAGE_FULL")
        assert node.open_upload_count() == (method != "POST")


# An unavailable log


async def test_commit_can_be_retried_after_log_failure_without_resending_data(data_dir: Path) -> None:
    digest = digest_of(WHOLE)
    async with in_process_node(data_dir, deadline_seconds=0.1) as node:
        location = await node.start_upload("a")
        await patch(node, location, WHOLE)
        await node.log.close()
        response = await node.client.put(f"{location}?digest={digest}")
        assert (response.status_code, error_code(response)) == (503, "UNAVAILABLE")
        assert 1 <= int(response.headers["retry-after"]) <= 5
        assert (await node.client.get(f"/v2/a/blobs/{digest}")).status_code == 404
        manifest = await node.push_manifest("a", "v1", b"{}", media_type="application/x")
        assert (manifest.status_code, error_code(manifest)) == (503, "UNAVAILABLE")
    async with in_process_node(data_dir) as node:
        assert (await node.client.put(f"{location}?digest={digest}")).status_code == 201
        assert await stored(node, digest) == WHOLE
        assert node.open_upload_count() == 0


@pytest.mark.parametrize("digest", [digest_of(WHOLE), digest_of(ONE)], ids=["same digest", "different digest"])
async def test_data_resent_to_completed_upload_is_ignored(data_dir: Path, digest: str) -> None:
    async with in_process_node(data_dir, deadline_seconds=0.1) as node:
        location = await node.start_upload("a")
        await node.log.close()
        first = await node.client.put(f"{location}?digest={digest_of(WHOLE)}", content=WHOLE)
        assert first.status_code == 503
    async with in_process_node(data_dir) as node:
        again = await node.client.put(f"{location}?digest={digest}", content=WHOLE)
        assert again.status_code == (201 if digest == digest_of(WHOLE) else 400)
        assert node.open_upload_count() == 0


async def test_final_put_can_be_repeated(node: InProcessNode) -> None:
    location, digest = await node.start_upload("a"), digest_of(WHOLE)
    for _ in range(2):
        response = await node.client.put(f"{location}?digest={digest}", content=WHOLE)
        assert (response.status_code, response.headers["docker-content-digest"]) == (201, digest)
    other = await node.client.put(f"{location}?digest={digest_of(ONE)}", content=ONE)
    assert (other.status_code, error_code(other)) == (404, "BLOB_UPLOAD_UNKNOWN")
    forged = await node.client.put(f"/v2/a/blobs/uploads/x?digest={digest}", content=WHOLE)
    assert forged.status_code == 404


async def test_monolithic_post_leaves_no_upload_after_log_failure(data_dir: Path) -> None:
    async with in_process_node(data_dir, deadline_seconds=0.1) as node:
        await node.log.close()
        response = await node.client.post(f"/v2/a/blobs/uploads/?digest={digest_of(WHOLE)}", content=WHOLE)
        assert response.status_code == 503
        assert node.open_upload_count() == 0


async def test_monolithic_post_leaves_no_upload_after_state_read_failure(
    node: InProcessNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(repository: RepositoryName, signed_id: str, size_bytes: int) -> None:
        raise apsw.IOError("disk I/O error")

    monkeypatch.setattr(node.registry.uploads, "_listener_for", fail)
    response = await node.client.post(f"/v2/a/blobs/uploads/?digest={digest_of(WHOLE)}", content=WHOLE)
    assert response.status_code == 503
    assert node.open_upload_count() == 0


# Cross-repository mounts


@pytest.mark.parametrize("source", ["&from=b", "", "&from="])
async def test_mount_links_blob_from_another_repository(node: InProcessNode, source: str) -> None:
    digest = await node.push_blob("b", WHOLE)
    response = await node.client.post(f"/v2/a/blobs/uploads/?mount={digest}{source}")
    assert (response.status_code, response.headers["location"]) == (201, f"/v2/a/blobs/{digest}")
    assert response.headers["docker-content-digest"] == digest
    assert await stored(node, digest) == WHOLE
    again = await node.client.post(f"/v2/a/blobs/uploads/?mount={digest}&from=nowhere")
    assert again.status_code == 201  # The repository already has the blob.
    assert node.open_upload_count() == 0


@pytest.mark.parametrize("source", ["&from=c", ""])
async def test_failed_mount_starts_upload(node: InProcessNode, source: str) -> None:
    if source:
        await node.push_blob("b", WHOLE)
    digest = digest_of(WHOLE)
    response = await node.client.post(f"/v2/a/blobs/uploads/?mount={digest}{source}")
    assert response.status_code == 202
    put = await node.client.put(f"{response.headers['location']}?digest={digest}", content=WHOLE)
    assert put.status_code == 201


async def test_denied_mount_source_is_indistinguishable_from_missing_one(data_dir: Path) -> None:
    async with in_process_node(data_dir, caller=RestrictedCaller("secret")) as node:
        digest = await node.push_blob("secret", WHOLE)
        hidden = await node.client.post(f"/v2/a/blobs/uploads/?mount={digest}&from=secret")
        anywhere = await node.client.post(f"/v2/a/blobs/uploads/?mount={digest}")
        absent = await node.client.post(f"/v2/a/blobs/uploads/?mount={UNKNOWN}&from=absent")
        assert [hidden.status_code, anywhere.status_code, absent.status_code] == [202] * 3
        assert hidden.headers.keys() == absent.headers.keys()


async def test_mount_with_invalid_parameter_starts_upload(node: InProcessNode) -> None:
    digest = await node.push_blob("b", WHOLE)
    for query in (f"mount={digest}&from=NO", "mount=nonsense&from=b"):
        assert (await node.client.post(f"/v2/a/blobs/uploads/?{query}")).status_code == 202


async def test_standalone_node_records_each_blob_at_once_under_a_quota_on_bytes(data_dir: Path) -> None:
    async with in_process_node(data_dir) as node:
        await node.gateway.inputs.proposer.propose(resource(QUOTA_KIND, "limited", max_bytes=10**9))
        for content in (ONE, TWO):
            digest = Digest.parse(await node.push_blob("limited/app", content))
            assert node.state_reader.read_blocking(partial(ReadTxn.blob_metadata, digest=digest))
