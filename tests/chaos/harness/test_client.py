"""Tests the shared OCI client, and how the crash tests classify the outcome of its requests."""

import httpx
import pytest

from chaos.harness import oci
from chaos.harness.client import RecordingClient, RequestIndeterminate, RequestRejected, UnexpectedResponse
from chaos.harness.history import WriteHistory

pytestmark = pytest.mark.e2e


def test_upload_keeps_the_query_of_its_location() -> None:
    assert (
        str(oci.finish_upload("http://other/upload?_state=a%3D", "sha256:1"))
        == "PUT /upload?_state=a%3D&digest=sha256:1"
    )


@pytest.mark.parametrize(
    ("status", "has_faults", "outcome", "is_unexpected"),
    [
        (None, False, RequestIndeterminate, True),
        (None, True, RequestIndeterminate, False),
        (503, False, RequestIndeterminate, True),
        (503, True, RequestIndeterminate, False),
        (500, True, RequestIndeterminate, True),
        (507, False, RequestIndeterminate, True),
        (507, True, RequestRejected, False),
        (412, True, UnexpectedResponse, True),
        (202, False, UnexpectedResponse, True),
    ],
)
async def test_outcome_of_a_failed_write(
    status: int | None, has_faults: bool, outcome: type[Exception], is_unexpected: bool
) -> None:
    def respond(request: httpx.Request) -> httpx.Response:
        if status is None:
            raise httpx.ReadError("the connection broke")
        return httpx.Response(status)

    history = WriteHistory()
    history.disk_faults_active = has_faults
    client = RecordingClient("node", history)
    client._client = httpx.AsyncClient(base_url="http://node", transport=httpx.MockTransport(respond))
    async with client:
        with pytest.raises(outcome):
            await client.send(oci.put_manifest("app", "v1", b"{}"))
    assert bool(history.unexpected_responses) == is_unexpected
