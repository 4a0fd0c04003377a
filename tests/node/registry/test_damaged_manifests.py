"""Every query that loads the bytes of a manifest verifies them."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

import consensus
from consensus.db.damage import read_damage
from consensus.errors import ManifestDamaged
from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.manifests import PutManifest
from consensus.state.machine import StateMachine
from consensus.state.read.view import ReadTxn, StateReader
from node.features.content.catalog import queries as catalog
from node.features.lifecycle.webhooks import queries as webhooks
from node.registry.images import queries as images
from replication.placement import queries as placement
from tests.support.consensus import damage, states

LOADERS: dict[str, Callable[[ReadTxn, RepositoryName, Digest], object]] = {
    "consensus/state/read/queries.py": ReadTxn.manifest,
    "node/registry/images/queries.py": lambda txn, name, digest: images.manifest(txn, txn.repository_id(name), digest),
    "node/features/content/catalog/queries.py": lambda txn, *_: catalog.manifest_bytes(txn, 1, 1 << 20),
    "node/features/lifecycle/webhooks/queries.py": lambda txn, name, digest: webhooks.event_manifest(
        txn, txn.repository_id(name), digest
    ),
    "replication/placement/queries.py": lambda txn, name, digest: placement.nearby_manifests(
        txn, name, digest, 1, 1 << 20
    ),
}
CHECKS_OF_WHOLE_DATABASES = {"consensus/db/damage.py", "node/features/operations/backup/queries.py"}


@pytest.mark.parametrize("module", LOADERS)
def test_changed_manifest_is_not_returned(tmp_path: Path, module: str) -> None:
    with closing(StateMachine.open(tmp_path, states.CLUSTER)) as state:
        states.advance(state, 2)
    put = states.command(2)
    assert isinstance(put, PutManifest)
    assert put.content

    with closing(StateReader(tmp_path)) as reader:
        assert reader.read_blocking(lambda txn: LOADERS[module](txn, put.repository, put.digest))
        damage.change_manifest(tmp_path, put.content)
        with pytest.raises(ManifestDamaged):
            reader.read_blocking(lambda txn: LOADERS[module](txn, put.repository, put.digest))
    assert read_damage(tmp_path)


def test_no_other_query_selects_the_bytes_of_a_manifest() -> None:
    root = Path(consensus.__file__).parent.parent
    selects_bytes = re.compile(r"\bc\.bytes\b|SELECT[^\"\n]*[ .]bytes\b|\* FROM contents")
    sources = [path for package in ("consensus", "replication", "node") for path in (root / package).rglob("*.py")]
    found = {str(path.relative_to(root)) for path in sources if selects_bytes.search(path.read_text())}
    assert found == {*LOADERS, *CHECKS_OF_WHOLE_DATABASES}
