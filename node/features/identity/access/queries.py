"""The queries of the `access` feature."""

from __future__ import annotations

from consensus.model.resource_index import StoredResource
from consensus.state.read.view import ReadTxn


def resources_containing(txn: ReadTxn, kind: str, text: str) -> list[StoredResource]:
    """Return the resources of a kind whose stored spec contains a text."""
    txn.kind_mod_index(kind)
    query = "SELECT kind, name, spec, version, owner, time_ms, actor FROM resources WHERE kind = ? AND instr(spec, ?)"
    return [StoredResource(*row) for row in txn.unobserved_rows(query, kind, text.encode())]


def last_changed_by(txn: ReadTxn, kind: str, actor: str) -> list[StoredResource]:
    """Return the resources of a kind whose last change was made by a principal."""
    txn.kind_mod_index(kind)
    query = "SELECT kind, name, spec, version, owner, time_ms, actor FROM resources WHERE kind = ? AND actor = ?"
    return [StoredResource(*row) for row in txn.unobserved_rows(query, kind, actor)]
