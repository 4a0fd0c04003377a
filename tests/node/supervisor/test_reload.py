"""The processes that a configuration reload restarts."""

import re
from pathlib import Path

import pytest

from node.config.loader import key_types, section_types
from node.config.schema import AuthConfig, Config, ListenConfig, S3Config, StorageConfig
from node.supervisor.reload import NODE, RESTARTS, ReloadPlan, plan_reload

ROOT = Path(__file__).parents[3]


def test_every_key_is_classified() -> None:
    keys = {f"{section}.{key}" for section, kind in section_types().items() for key in key_types(kind)}
    assert {f"{section}.{key}" for section in RESTARTS for key in RESTARTS[section]} == keys


@pytest.mark.parametrize("process", ["metadata", "replicator"])
def test_process_is_restarted_for_the_keys_that_its_package_reads(process: str) -> None:
    source = "".join(file.read_text() for file in (ROOT / "node" / process).rglob("*.py"))
    reads = re.findall(r"\bconfig\.(\w+)\.(\w+)", source)
    restarts = {
        f"{section}.{key}": RESTARTS[section][key] for section, key in reads if key in RESTARTS.get(section, ())
    }
    assert restarts
    assert [key for key, affected in restarts.items() if affected != NODE and process not in affected] == []


def test_unchanged_configuration_restarts_only_the_maintenance_process() -> None:
    assert plan_reload(Config(), Config()) == ReloadPlan(Config(), (), frozenset({"maintenance"}))


def test_keys_that_need_a_node_restart_are_reverted_and_the_others_are_applied() -> None:
    storage = StorageConfig(cache_max_bytes=5)
    new = Config(listen=ListenConfig(address="[::1]:1", raft="[::1]:2", tls_key="key.pem"), storage=storage)
    plan = plan_reload(Config(), new)
    assert plan.config == Config(listen=ListenConfig(tls_key="key.pem"), storage=storage)
    assert plan.needs_node_restart == ("listen.address", "listen.raft")
    assert plan.restarts == {"maintenance", "replicator"}


def test_authentication_mode_changes_only_with_a_restart() -> None:
    plan = plan_reload(Config(auth=AuthConfig(mode="rbac")), Config(auth=AuthConfig(mode="none", token_seconds=60)))
    assert (plan.config.auth, plan.needs_node_restart) == (AuthConfig(mode="rbac", token_seconds=60), ("auth.mode",))


def test_replicator_with_s3_is_always_restarted() -> None:
    config = Config(s3=S3Config(bucket="blobs"))
    assert plan_reload(config, config).restarts == {"maintenance", "replicator"}
