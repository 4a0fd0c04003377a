"""The harness that runs a real etcd cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.harness.etcd import PROGRAM_VARIABLE, EtcdCluster, EtcdHarnessError


def test_data_survives_the_loss_of_the_leader(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path) as etcd:
        etcd.etcdctl("put", "key", "value")
        first = etcd.leader()
        etcd.kill(first)
        second = etcd.leader()
        etcd.start(first)
        etcd.pause(second)
        assert etcd.leader() != second
        etcd.resume(second)
        assert etcd.etcdctl("get", "key", "--print-value-only", f"--endpoints={etcd.endpoints[first]}") == "value\n"
    assert not any(member.is_running for member in etcd.members)


def test_missing_program_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(PROGRAM_VARIABLE, "other-etcd")
    with pytest.raises(EtcdHarnessError, match="other-etcd is not installed"), EtcdCluster(tmp_path):
        pass
