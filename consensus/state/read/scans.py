"""Queries of the tables of jobs, results and packages."""

from __future__ import annotations

from typing import NamedTuple

from consensus.model.names import RepositoryName
from consensus.state.read.view import ReadTxn


class MatchedFeeds(NamedTuple):
    """The feeds against which all packages were last matched: their mod index, and their digest or ""."""

    version: int
    digest: str


def has_jobs(txn: ReadTxn) -> bool:
    """Return whether any job is queued."""
    ((first,),) = txn.query("SELECT min(digest) FROM jobs")
    return first is not None


def has_results(txn: ReadTxn) -> bool:
    """Return whether any manifest has been scanned or verified."""
    ((first,),) = txn.query("SELECT min(content) FROM job_results")
    return first is not None


def has_unmatched_packages(txn: ReadTxn) -> bool:
    """Return whether any package has not been matched against the advisories yet."""
    ((first,),) = txn.query("SELECT min(url) FROM packages WHERE matches IS NULL")
    return first is not None


def matched_feeds(txn: ReadTxn) -> MatchedFeeds:
    """Return the feeds of the last complete pass over the packages."""
    (row,) = txn.query("SELECT feeds_version, feeds_digest FROM matching WHERE one = 1")
    return MatchedFeeds(*row)


def repository_changed_index(txn: ReadTxn, repository: RepositoryName) -> int:
    """Return the log index of the last change to a repository's manifests, tags or results, or 0."""
    rows = txn.query("SELECT max(changed_index, tags_mod_index) FROM repositories WHERE name = ?", repository.value)
    return int(rows[0][0]) if rows else 0
