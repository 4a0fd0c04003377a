"""The handles that a node acquires at startup: its data directory lock, runtime directory and listeners."""

import os
import socket
import stat
from pathlib import Path

import msgspec
import pytest

from consensus.state.machine import StateMachine
from node.config.schema import ClusterConfig, Config, ListenConfig, NodeConfig
from node.supervisor.handles import (
    MAX_DATA_PATH_BYTES,
    MAX_SOCKET_PATH_BYTES,
    HandleUnavailable,
    acquire_handles,
    bound_address,
    runtime_directory,
)


def configuration(data: Path, runtime: str = "", address: str = "127.0.0.1:0") -> Config:
    return Config(
        node=NodeConfig(data_dir=str(data), runtime_dir=runtime),
        listen=ListenConfig(address=address, admin="127.0.0.1:0"),
    )


def test_node_acquires_its_lock_runtime_directory_and_listeners(tmp_path_factory: pytest.TempPathFactory) -> None:
    # With a longer path, such as `tmp_path`, the sockets might not fit into the data directory.
    data = tmp_path_factory.mktemp("n") / "some" / "data"
    with acquire_handles(configuration(data)) as handles:
        assert handles.runtime == data / "run"
        assert stat.S_IMODE(handles.runtime.stat().st_mode) == 0o700
        assert (data / "lock").read_text() == f"{os.getpid()}\n"
        for listener in (handles.registry, handles.admin):
            socket.create_connection(listener.getsockname()).close()
        assert bound_address(handles.registry) == f"127.0.0.1:{handles.registry.getsockname()[1]}"
        identity = handles.identity
    with acquire_handles(configuration(data)) as handles:
        assert handles.identity == identity


def member_config(data: Path, congestion_control: str = "") -> Config:
    standalone = configuration(data)
    listen = msgspec.structs.replace(standalone.listen, peer_api="127.0.0.1:0")
    cluster = ClusterConfig(id="c" * 32, members=("node-1=127.0.0.1:1",), congestion_control=congestion_control)
    return msgspec.structs.replace(standalone, listen=listen, cluster=cluster)


def test_only_cluster_members_listen_on_the_peer_api(tmp_path: Path) -> None:
    with acquire_handles(configuration(tmp_path / "alone")) as handles:
        assert handles.peer_api is None
    with acquire_handles(member_config(tmp_path / "member")) as handles:
        assert handles.peer_api
        socket.create_connection(handles.peer_api.getsockname()).close()


def test_congestion_control_algorithm_is_configurable(tmp_path: Path) -> None:
    with acquire_handles(member_config(tmp_path, "reno")) as handles:
        assert handles.peer_api
        with socket.create_connection(handles.peer_api.getsockname()):
            accepted, _ = handles.peer_api.accept()
            with accepted:
                assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).strip(b"\0") == b"reno"
    with (
        pytest.raises(HandleUnavailable, match=r"nosuch is not available .* allowed algorithms are .*reno"),
        acquire_handles(member_config(tmp_path, "nosuch")),
    ):
        pass


def test_management_socket_is_private_in_a_directory_that_was_open(tmp_path_factory: pytest.TempPathFactory) -> None:
    runtime = tmp_path_factory.mktemp("r")
    runtime.chmod(0o777)
    with acquire_handles(configuration(tmp_path_factory.mktemp("n"), str(runtime))) as handles:
        assert Path(handles.api.getsockname()).parent == runtime
        assert stat.S_IMODE(runtime.stat().st_mode) == 0o700


def test_stale_sockets_are_removed(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "metadata.sock").write_bytes(b"")
    with acquire_handles(configuration(tmp_path)):
        assert not (tmp_path / "run" / "metadata.sock").exists()


def test_runtime_directory_falls_back_to_tmp_for_unusable_socket_paths(tmp_path: Path) -> None:
    data = tmp_path / ("d" * MAX_SOCKET_PATH_BYTES)
    directory = runtime_directory(configuration(data))
    assert directory.parent == Path("/tmp")
    assert directory == runtime_directory(configuration(data))
    assert directory != runtime_directory(configuration(data / "other"))
    assert runtime_directory(configuration(data, str(tmp_path))) == tmp_path
    assert runtime_directory(configuration(Path("/a,b"))) == Path("/a,b/run")


def test_data_directory_path_too_long_for_sqlite_is_rejected(tmp_path: Path) -> None:
    longest = tmp_path / ("a" * 200)
    longest /= "b" * (MAX_DATA_PATH_BYTES - len(os.fsencode(longest)) - 1)
    with acquire_handles(configuration(longest)):
        StateMachine.open(longest / "state", "c" * 32).close()
    with (
        pytest.raises(HandleUnavailable, match="at most"),
        acquire_handles(configuration(longest.with_name(longest.name + "b"))),
    ):
        pass


def test_runtime_directory_with_an_invalid_socket_path_is_rejected(tmp_path: Path) -> None:
    config = configuration(tmp_path, str(tmp_path / ("d" * MAX_SOCKET_PATH_BYTES)))
    with pytest.raises(HandleUnavailable, match="at most"), acquire_handles(config):
        pass


def test_symlinked_runtime_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "elsewhere")
    with (
        pytest.raises(HandleUnavailable, match="must be a directory, not a symlink"),
        acquire_handles(configuration(tmp_path, str(tmp_path / "link"))),
    ):
        pass


def test_error_names_the_address_that_cannot_be_bound(tmp_path: Path) -> None:
    with (
        pytest.raises(HandleUnavailable, match=r"192\.0\.2\.1:5000"),
        acquire_handles(
            Config(
                node=NodeConfig(data_dir=str(tmp_path)),
                listen=ListenConfig(address="192.0.2.1:5000", admin="127.0.0.1:0", allow_plaintext=True),
            )
        ),
    ):
        pass


def test_registry_listens_on_ipv6(tmp_path: Path) -> None:
    with acquire_handles(configuration(tmp_path, address="[::1]:0")) as handles:
        assert bound_address(handles.registry).startswith("[::1]:")
