"""The demo waits for a region that is briefly unavailable."""

from pathlib import Path

import httpx
import pytest

from node.client.local_cluster import LocalClusterError
from node.local import demo
from node.local.cluster import LocalCluster


def test_only_a_503_is_repeated_and_only_for_a_while(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    statuses = iter([200, 503, 503, 201, 403])
    monkeypatch.setattr(httpx.HTTPTransport, "handle_request", lambda *_: httpx.Response(next(statuses, 503)))
    monkeypatch.setattr(demo, "RETRY_SECONDS", 0)
    region = LocalCluster.from_environment({"MERIDIAN_DATA": str(tmp_path)}).regions[0]

    with demo._connect(region, "app", "password") as client:
        assert client.put("manifests/v1").status_code == 201
        with pytest.raises(LocalClusterError, match="returned 403"):
            client.put("manifests/v1")

        monkeypatch.setattr(demo, "REQUEST_TIMEOUT_SECONDS", 0.01)
        with pytest.raises(LocalClusterError, match="returned 503"):
            client.put("manifests/v1")
