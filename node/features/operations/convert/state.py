"""The conversion of a state database, which is that of a node or of a backup."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from consensus.db import files
from consensus.system import sqlite
from consensus.version import CONVERTIBLE_CLUSTER_VERSION, INITIAL_CLUSTER_VERSION
from node.features.operations.convert import queries
from node.features.operations.convert.report import OLD_RELEASE, ConversionRefused, Report
from node.features.operations.convert.resources import SUCCESSORS, NodeInputs, convert_resources, find_invalid
from node.features.operations.convert.scans import convert_results
from node.resources.kinds import KindCatalog


def require_convertible(cluster_version: int) -> None:
    """Raise ConversionRefused unless a state of this version can be converted."""
    if cluster_version < CONVERTIBLE_CLUSTER_VERSION:
        raise ConversionRefused(
            f"the state has cluster version {cluster_version}. Run it with Meridian {OLD_RELEASE} (commit e659fe8f) "
            f"first, until the version is {CONVERTIBLE_CLUSTER_VERSION}"
        )
    if cluster_version > CONVERTIBLE_CLUSTER_VERSION:
        raise ConversionRefused(
            f"the state has cluster version {cluster_version}, which no release wrote. Serve it with the build that "
            "wrote it, and copy its images with `meridian image import`"
        )


def convert_state(old: Path, new: Path, node_inputs: NodeInputs) -> Report:
    """Write the state `old`, which stays unchanged, to a new file at the same log index. The file is not synced.

    It has the initial cluster version, from which later releases upgrade it like any other.

    Raises:
        sqlite.Error, ValueError, KeyError, TypeError: the old state is damaged, or the disk failed.
    """
    report = Report()
    with closing(sqlite.connect(new)) as connection:
        queries.attach(connection, old)
        connection.execute("BEGIN")
        sqlite.run_script(connection, files.SCHEMA)
        with queries.without_triggers(connection):
            queries.copy_tables(connection, INITIAL_CLUSTER_VERSION)
        convert_results(connection)
        _convert_resources(connection, node_inputs, report)
        connection.execute("COMMIT")
    return report


def invalid_resources(converted: Path, kinds: KindCatalog) -> list[str]:
    """Return the further problems of a converted state, which only the catalog of kinds shows."""
    with closing(files.open_immutable(converted)) as connection:
        return find_invalid(queries.resources(connection), kinds)


def _convert_resources(connection: sqlite.Connection, node_inputs: NodeInputs, report: Report) -> None:
    for old_kind, new_kind in SUCCESSORS.items():
        queries.rename_mod_indexes(connection, old_kind, new_kind)

    old = queries.resources(connection, "old")
    unchanged = set(old)
    for resource in convert_resources(old, node_inputs, report):
        queries.add_resource(connection, resource)
        if resource not in unchanged:
            queries.touch(connection, resource)
