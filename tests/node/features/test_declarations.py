"""The declarations of features are fast to load, and those that conflict are refused."""

import subprocess
import sys
from pathlib import Path

import pytest

from consensus.model.changes import AUDITED_KINDS
from consensus.state.read.internal_kinds import InternalKind
from node.console.navigation import Navigation, NavigationLink, Tab
from node.console.rendering import load_templates
from node.features.loaded import KIND_CATALOG, KINDS, PEER_CALLS
from node.gateway.assembly import only_hook
from node.resources.kinds import KindCatalog

FEATURES_DIRECTORY = Path(__file__).parents[3] / "node/features"


def test_listing_the_features_loads_no_other_code() -> None:
    program = "import sys, node.features.enabled; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert not {"click", "consensus", "msgspec", "node.management"} & set(modules)


def test_every_peer_call_is_served_at_its_own_path() -> None:
    files = [*FEATURES_DIRECTORY.rglob("*.py"), *FEATURES_DIRECTORY.with_name("management").glob("*.py")]
    declared = sum(file.read_text().count("peer_call(") for file in files)
    assert len({call.path for call in PEER_CALLS}) == declared


def test_events_have_the_values_of_every_public_kind() -> None:
    assert {"ExternalUser", *(kind.name for kind in KINDS)} == AUDITED_KINDS


def test_restore_keeps_only_the_internal_kinds_that_outlive_a_cluster() -> None:
    internal = set(KIND_CATALOG.restored_names) - {kind.name for kind in KINDS}
    assert internal == {
        "AdvisoryFeed",
        "AdvisoryTask",
        "AuditCheckpoint",
        "AuditKey",
        "DrillRun",
        "DrillSkip",
        "ExternalUser",
        "ClusterSettings.history",
        "ClusterSettings.scan",
        "KeyUse",
        "SecretKey",
    }


def test_conflicting_declarations_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="User is declared more than once"):
        KindCatalog(KINDS, (InternalKind("User", dict),))
    with pytest.raises(ValueError, match="only one feature"):
        only_hook([object(), None, object()])
    with pytest.raises(ValueError, match="in no section"):
        Tab("Typo", "/polices/typo", position=1)

    (tmp_path / "page.html").touch()
    with pytest.raises(ValueError, match="same name"):
        load_templates([tmp_path, tmp_path], {})


def test_navigation_has_only_the_tabs_that_exist_and_that_the_user_may_see() -> None:
    tabs = [
        Tab("C", "/access/c", position=3),
        Tab("B", "/access/b", position=2),
        Tab("A", "/access", position=1, actions=("inspect",)),
    ]
    navigation = Navigation(tabs, "/access/c/details", can=lambda _: False)
    assert navigation.sections() == [NavigationLink("Access", "/access/b", is_current=True)]
    assert [(tab.label, tab.is_current) for tab in navigation.tabs()] == [("B", False), ("C", True)]
