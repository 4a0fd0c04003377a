"""A repeated copy reads the target's list of referrers once, and not for each referrer."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from consensus.model.names import RepositoryName
from node.features.external.client.push import RegistryWriter
from node.features.external.mirrors.transfer import MirrorTarget
from tests.support.distribution.memory import MemorySource


@pytest.mark.parametrize(("writer_type", "reads"), [(RegistryWriter, 1), (MirrorTarget, 3)])
async def test_only_a_mirror_reads_the_list_again(monkeypatch: pytest.MonkeyPatch, writer_type, reads) -> None:
    source = MemorySource()
    image = source.image("team/app:v1", b"layer")
    referrers = [source.referrer(image, b"%d" % number) for number in range(3)]

    writer = writer_type.__new__(writer_type)
    RegistryWriter.__init__(writer, Mock())
    list_referrers = AsyncMock(return_value=[referrer.digest for referrer in referrers])
    monkeypatch.setattr(writer, "referrers", list_referrers)
    for referrer in referrers:
        await writer.link_referrer(RepositoryName("team/app"), referrer)
    assert list_referrers.await_count == reads
