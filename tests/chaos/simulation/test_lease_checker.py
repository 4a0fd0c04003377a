"""Tests `ReadChecker`, which checks the reads in simulations with leases."""

import pytest

from chaos.simulation.checker import InvariantViolation
from chaos.simulation.leased.checker import ReadChecker, Staleness
from chaos.simulation.leased.model import ReadKey, ReferenceModel
from consensus.model.manifest import ManifestFacts
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands.base import Command, CommandResult, ResultStatus
from consensus.state.commands.manifests import DeleteTag, PutManifest

pytestmark = pytest.mark.e2e

APP, LATEST = RepositoryName("app"), Tag("latest")
KEY = ReadKey("tag", "app", "latest")
ONE, TWO = (Digest("sha256", character * 64) for character in "12")
DELETE = DeleteTag(APP, LATEST, None)


def put(digest: Digest) -> PutManifest:
    facts = ManifestFacts("application/json", None, None, (), (), ())
    return PutManifest(APP, digest, 1, b"1", facts, (LATEST,), None, sparse=False)


@pytest.fixture
def checker() -> ReadChecker:
    """A checker for a log that pushes ONE, pushes TWO and deletes the tag. No client has seen a result yet."""
    model = ReferenceModel()
    commands: list[Command] = [put(ONE), put(TWO), DELETE]
    for index, command in enumerate(commands, start=1):
        model.apply(index, command, CommandResult(ResultStatus.DONE, index))
    return ReadChecker(model)


def test_read_may_miss_concurrent_write(checker: ReadChecker) -> None:
    floor = checker.floor
    checker.check_write(1.0, 2, 0)
    checker.check_read("a", 2.0, KEY, str(ONE), floor)  # This read started before the write of TWO completed.
    checker.check_read("b", 2.0, KEY, str(TWO), checker.floor)


def test_read_must_reflect_completed_write(checker: ReadChecker) -> None:
    checker.check_write(1.0, 2, 0)
    with pytest.raises(InvariantViolation, match="reads are linearizable"):
        checker.check_read("a", 2.0, KEY, str(ONE), checker.floor)


def test_read_must_reflect_completed_read(checker: ReadChecker) -> None:
    checker.check_read("a", 2.0, KEY, str(TWO), 0)
    with pytest.raises(InvariantViolation, match="reads are linearizable"):
        checker.check_read("b", 2.0, KEY, str(ONE), checker.floor)


def test_not_found_read_raises_floor(checker: ReadChecker) -> None:
    checker.check_read("a", 2.0, KEY, str(ONE), 0)
    checker.check_read("a", 2.0, KEY, None, checker.floor)  # This read observes the deletion.
    with pytest.raises(InvariantViolation, match="reads are linearizable"):
        checker.check_read("b", 2.0, KEY, str(TWO), checker.floor)


def test_read_must_reflect_completed_read_of_another_key(checker: ReadChecker) -> None:
    checker.check_read("a", 2.0, ReadKey("manifest", "app", str(TWO)), True, 0)
    with pytest.raises(InvariantViolation, match="reads are linearizable"):
        checker.check_read("b", 2.0, KEY, str(ONE), checker.floor)


def test_write_must_follow_completed_read(checker: ReadChecker) -> None:
    checker.check_read("a", 2.0, KEY, str(TWO), 0)
    with pytest.raises(InvariantViolation, match="writes are linearizable"):
        checker.check_write(3.0, 2, checker.floor)


def test_stale_read_must_reflect_older_completed_read(checker: ReadChecker) -> None:
    checker.check_read("a", 5.0, KEY, str(TWO), 0)
    with pytest.raises(InvariantViolation, match="no older than reported"):
        checker.check_stale_read("b", 9.0, KEY, str(ONE), Staleness(3.5, 1))


def test_read_of_unwritten_value_is_rejected(checker: ReadChecker) -> None:
    with pytest.raises(InvariantViolation, match="reads are linearizable"):
        checker.check_read("a", 2.0, KEY, "sha256:" + "3" * 64, 0)


def test_stale_read_must_match_reported_index(checker: ReadChecker) -> None:
    checker.check_stale_read("a", 9.0, KEY, str(ONE), Staleness(5.0, 1))
    with pytest.raises(InvariantViolation, match="one prefix"):
        checker.check_stale_read("a", 9.0, KEY, str(ONE), Staleness(5.0, 2))


def test_stale_read_must_not_be_older_than_reported(checker: ReadChecker) -> None:
    checker.check_write(5.0, 2, 0)
    checker.check_stale_read("a", 9.0, KEY, str(ONE), Staleness(4.1, 1))
    with pytest.raises(InvariantViolation, match="no older than reported"):
        checker.check_stale_read("a", 9.0, KEY, str(ONE), Staleness(3.5, 1))


def test_stale_reads_are_monotonic_per_node(checker: ReadChecker) -> None:
    checker.check_stale_read("a", 9.0, KEY, str(TWO), Staleness(5.0, 2))
    checker.check_stale_read("b", 9.0, KEY, str(ONE), Staleness(5.0, 1), floor=checker.stale_floor("b"))
    checker.check_stale_read("a", 9.0, KEY, str(ONE), Staleness(5.0, 1))  # This read is concurrent with the first one.
    with pytest.raises(InvariantViolation, match="never go backwards"):
        checker.check_stale_read("a", 9.1, KEY, str(ONE), Staleness(5.1, 1), floor=checker.stale_floor("a"))
