"""The Raft port finds a name in /etc/hosts while DNS is silent, as it is at a closed site."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.harness.cluster import can_isolate
from node.supervisor.supervisor import GRPC_ENVIRONMENT

ISOLATE = """
ip link set lo up && mount --bind hosts /etc/hosts && mount --bind resolv.conf /etc/resolv.conf && exec "$@"
"""
CONNECT = """
import concurrent.futures, grpc, socket

silent_name_server = socket.socket(type=socket.SOCK_DGRAM)
silent_name_server.bind(("127.0.0.53", 53))
server = grpc.server(concurrent.futures.ThreadPoolExecutor())
port = server.add_insecure_port("127.0.0.1:0")
server.start()
channel = grpc.insecure_channel(f"eu-1.example.com:{port}", [("grpc.enable_http_proxy", 0)])
grpc.channel_ready_future(channel).result(timeout=5)
"""


def test_a_name_in_the_hosts_file_needs_no_dns(tmp_path: Path) -> None:
    if not (can_isolate() and shutil.which("ip")):
        pytest.skip("this needs the program ip, and permission to create namespaces")
    (tmp_path / "hosts").write_text("127.0.0.1 localhost eu-1.example.com\n")
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.53\n")

    isolated = ["unshare", "--map-root-user", "--net", "--mount", "sh", "-c", ISOLATE, "sh"]
    command = [*isolated, sys.executable, "-c", CONNECT]
    subprocess.run(command, cwd=tmp_path, env=os.environ | GRPC_ENVIRONMENT, check=True, timeout=60)
