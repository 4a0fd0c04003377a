"""Tests `ReferenceModel`, which computes the expected tags and lists independently of the state machine."""

import pytest

from chaos.simulation.leased.model import CATALOG, ReadKey, ReferenceModel
from consensus.model.manifest import ManifestFacts
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands.base import Command, CommandResult, ResultReason, ResultStatus
from consensus.state.commands.manifests import DeleteManifest, DeleteTag, PutManifest
from tests.support.content import numbered_digest

pytestmark = pytest.mark.e2e

APP = RepositoryName("app")
LATEST, TAGS = ReadKey("tag", "app", "latest"), ReadKey("tags", "app")
SUBJECT = Digest("sha256", "0" * 64)
REFERRERS = ReadKey("referrers", "app", str(SUBJECT))


def put(number: int, *tags: str, subject: Digest | None = None) -> PutManifest:
    facts = ManifestFacts("application/json", None, subject, (), (), ())
    return PutManifest(APP, numbered_digest(number), 1, b"1", facts, tuple(map(Tag, tags)), None, sparse=False)


def model_with(*commands: Command | None) -> ReferenceModel:
    """Return a model with the commands applied at consecutive indexes from 1. None skips an index."""
    model = ReferenceModel()
    for index, command in enumerate(commands, start=1):
        if command is not None:
            model.apply(index, command, CommandResult(ResultStatus.DONE, index))
    return model


def test_value_at_returns_value_as_of_index() -> None:
    model = model_with(put(1, "latest"), None, put(2, "latest"), DeleteTag(APP, Tag("latest"), None))
    values = [model.value_at(LATEST, index) for index in range(6)]
    assert values == [None, str(numbered_digest(1)), str(numbered_digest(1)), str(numbered_digest(2)), None, None]
    assert [model.value_at(TAGS, index) for index in (0, 1, 3, 4)] == [None, ("latest",), ("latest",), ()]
    assert model.value_at(CATALOG, 4) == ("app",)


def test_deleting_manifest_removes_its_tags_and_referrer_entry() -> None:
    model = model_with(put(1, "one", "two"), put(2, "two", subject=SUBJECT), DeleteManifest(APP, numbered_digest(2)))
    assert model.value_at(TAGS, 2) == ("one", "two")
    assert model.value_at(REFERRERS, 2) == (str(numbered_digest(2)),)
    assert model.value_at(TAGS, 3) == ("one",)
    assert model.value_at(REFERRERS, 3) == ()
    assert model.value_at(ReadKey("manifest", "app", str(numbered_digest(2))), 3) is False


def test_failed_and_repeated_commands_change_nothing() -> None:
    model = model_with(put(1, "latest"))
    model.apply(2, put(2, "latest"), CommandResult(ResultStatus.CONFLICT, 2, reason=ResultReason.TAG_MOVED))
    model.apply(3, put(1, "latest"), CommandResult(ResultStatus.DONE, 1))  # A retry of the first request.
    model.apply(1, put(3, "latest"), CommandResult(ResultStatus.DONE, 1))  # Another member applies index 1.
    assert model.value_at(LATEST, 3) == str(numbered_digest(1))


def test_index_lookups_respect_their_bounds() -> None:
    model = model_with(put(1, "latest"), put(2, "latest"), put(1, "latest"))
    assert model.earliest_index(LATEST, str(numbered_digest(1)), 0) == 1
    assert model.earliest_index(LATEST, str(numbered_digest(1)), 2) == 3
    assert model.earliest_index(LATEST, str(numbered_digest(2)), 3) is None
