"""OpenTofu and moto, an imitation of the AWS APIs, in a network namespace of their own."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.node import KILL_ON_PARENT_EXIT
from tests.support.deploy.hosts import BRIDGE
from tests.support.deploy.tools import DEPLOY_TOOLS, ROOT, require_root, run, tool
from tests.support.waiting import eventually

BUNDLE = ROOT / "dist/meridian-linux-x86_64.tar.gz"
AWS_CLI = DEPLOY_TOOLS / "awscli"
AWS_VARIABLES = {
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "test",
    "AWS_ENDPOINT_URL": "http://10.0.0.1:8200",
    "AWS_ENDPOINT_URL_S3_CONTROL": "http://localhost:8200",
    "AWS_EC2_METADATA_DISABLED": "true",
}
# The provider puts the account id in front of the host name of the S3 control API.
_HOSTS = "127.0.0.1 localhost 123456789012.localhost\n"
_START = f"""
set -e
mount --bind hosts /etc/hosts
ip link set lo up
ip link add {BRIDGE} address 02:00:00:00:00:01 type bridge
ip address add 10.0.0.1/8 dev {BRIDGE}
ip link set {BRIDGE} up
exec "$0" -c "$1"
"""
# The server fills five gaps in moto:
# - It denies every request that meets a policy statement with a condition, so bucket policies are stored but ignored.
# - It leaves the network interfaces of a terminated instance attached, whereas EC2 detaches them.
# - It cannot delete a CloudFront key group.
# - It fails to delete the last delete marker of an object in a bucket with versioning.
# - It makes a hosted zone private only on request, whereas Route 53 does so whenever a VPC is given.
_SERVER = """
import copy
from moto.cloudfront.responses import CloudFrontResponse
from moto.core.responses import EmptyResult
from moto.ec2.models.instances import Instance
from moto.iam.access_control import PermissionResult
from moto.route53.responses import Route53
from moto.s3.models import FakeBucket, FakeDeleteMarker
from moto.server import main

def terminate(self, original=Instance.terminate):
    previous_state = original(self)
    for index, interface in list(self.nics.items()):
        remnant = copy.copy(interface)  # moto needs one to describe the terminated instance.
        self.detach_eni(interface)
        self.nics[index] = remnant
    return previous_state

def delete_key_group(self):
    del self.backend.key_groups[self._get_param("Id")]
    return EmptyResult()

def get_bool_param(self, name, default=None, original=Route53._get_bool_param):
    has_vpc = name == "HostedZoneConfig.PrivateZone" and self._get_param("VPC.VPCId")
    return True if has_vpc else original(self, name, default)

Route53._get_bool_param = get_bool_param
FakeBucket.get_permission = lambda *_: PermissionResult.NEUTRAL
FakeDeleteMarker.dispose = lambda *_, **__: None
Instance.terminate = terminate
CloudFrontResponse.delete_key_group = delete_key_group
main(["-H", "0.0.0.0", "-p", "8200"])
"""


@dataclass(frozen=True)
class Tofu:
    """Runs `tofu ARGUMENTS...` in a directory when called. `prefix` is a command that enters a namespace."""

    directory: Path
    variables: dict[str, str]
    prefix: tuple[str, ...] = ()
    inputs: dict[str, str] = field(default_factory=dict)

    def __call__(self, *arguments: str) -> str:
        return self.run(tool("tofu"), *arguments)

    def run(self, *command: str | Path, **variables: str) -> str:
        """Run a program in the directory, with the inputs and further environment variables."""
        variables |= self.variables | {f"TF_VAR_{name}": value for name, value in self.inputs.items()}
        return run(*self.prefix, "env", f"--chdir={self.directory}", *command, variables=variables, seconds=1500)

    def apply(self, *arguments: str) -> None:
        self("apply", "-auto-approve", "-parallelism=50", *arguments)

    def plan(self, *arguments: str) -> dict[str, list[str]]:
        """Return the planned actions for each resource that would change, by address."""
        self("plan", "-parallelism=50", "-out=plan", *arguments)
        changes = json.loads(self("show", "-json", "plan"))["resource_changes"]
        actions = {each["address"]: each["change"]["actions"] for each in changes if each["mode"] == "managed"}
        return {address: each for address, each in actions.items() if each != ["no-op"]}

    def output(self, name: str) -> Any:
        return json.loads(self("output", "-json", name))

    @property
    def state(self) -> str:
        return (self.directory / "terraform.tfstate").read_text()


def initialized(scratch: Path, module: str = ".", prefix: tuple[str, ...] = ()) -> Tofu:
    """Copy deploy/terraform into `scratch`, and initialize one of its modules with the installed providers."""
    providers = next((DEPLOY_TOOLS / "plugins").glob("*"), None) or pytest.skip("run `make test-deploy`")
    if not (scratch / "deploy").exists():
        ignored = shutil.ignore_patterns(".terraform*", "*.tfstate*", "*.tfvars")
        shutil.copytree(ROOT / "deploy/terraform", scratch / "deploy/terraform", ignore=ignored)
        (scratch / "dist").symlink_to(BUNDLE.parent)  # The small example needs the bundle even to be valid.
    # OpenTofu looks for the providers under the name of its own registry, and follows no symbolic link there.
    if not (mirror := DEPLOY_TOOLS / "mirror").exists():
        mirror.mkdir()
        run("cp", "--archive", "--link", providers, mirror / "registry.opentofu.org")
    (scratch / "tofurc").write_text(f'provider_installation {{\n filesystem_mirror {{ path = "{mirror}" }}\n}}\n')
    variables = {"TF_CLI_CONFIG_FILE": str(scratch / "tofurc"), "TF_INPUT": "0", "TF_CLI_ARGS": "-no-color"}
    tofu = Tofu(scratch / "deploy/terraform" / module, variables | AWS_VARIABLES | {"AWS_MAX_ATTEMPTS": "2"}, prefix)
    tofu("init")
    return tofu


@dataclass(frozen=True)
class Moto:
    """Runs `aws ARGUMENTS...` against moto when called, and returns the decoded output."""

    directory: Path
    pid: int

    @property
    def prefix(self) -> tuple[str, ...]:
        """The command that runs its arguments in moto's namespaces."""
        return ("nsenter", f"--target={self.pid}", "--net", "--mount")

    def __call__(self, *arguments: str, region: str = "us-east-1") -> Any:
        command = (*self.prefix, sys.executable, "-m", "awscli", "--output=json", f"--region={region}", *arguments)
        return json.loads(run(*command, variables=AWS_VARIABLES | {"PYTHONPATH": str(AWS_CLI)}) or "null")

    def secret(self, name: str, region: str) -> str:
        return str(self("secretsmanager", "get-secret-value", f"--secret-id={name}", region=region)["SecretString"])

    def small_example(self) -> Tofu:
        """Create a public hosted zone, and return the small example, ready to be applied in it."""
        if not BUNDLE.exists():
            pytest.skip("run `make dist`")
        zone = self("route53", "create-hosted-zone", "--name=example.com", "--caller-reference=test")["HostedZone"]
        tofu = initialized(self.directory, "examples/small", self.prefix)
        tofu.inputs.update(domain_name="registry.example.com", zone_id=zone["Id"].rpartition("/")[2])
        tofu.inputs["client_cidrs"] = '["0.0.0.0/0"]'
        return tofu

    def production_example(self, regions: dict[str, str]) -> Tofu:
        """Create certificates and a permissions boundary, and return the production example. It has no local bundle."""
        certificate, key = self.directory / "own.crt", self.directory / "own.key"
        options = ("-newkey", "rsa:2048", "-nodes", "-subj", "/CN=registry.example.com")
        run("openssl", "req", "-x509", *options, "-keyout", key, "-out", certificate)
        request = ("acm", "import-certificate", f"--certificate=fileb://{certificate}", f"--private-key=fileb://{key}")
        certificates = {name: self(*request, region=region)["CertificateArn"] for name, region in regions.items()}

        policy = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}]}
        boundary = self("iam", "create-policy", "--policy-name=boundary", f"--policy-document={json.dumps(policy)}")

        tofu = initialized(self.directory, "examples/production", self.prefix)
        tofu.inputs.update(
            domain_name="registry.example.com",
            bundle=json.dumps({"url": "s3://releases/meridian.tar.gz", "sha256": "0" * 64}),
            certificate_arns=json.dumps(certificates),
            permissions_boundary_arn=boundary["Policy"]["Arn"],
            alarm_emails='["operations@example.com"]',
        )
        return tofu


@contextmanager
def running_moto(directory: Path) -> Iterator[Moto]:
    require_root()
    script = ("sh", "-c", _START, tool(DEPLOY_TOOLS / "moto/bin/python"), _SERVER)
    (directory / "hosts").write_text(_HOSTS)
    with (directory / "moto.log").open("wb") as log:
        command = [*KILL_ON_PARENT_EXIT, "env", "MOTO_ACM_VALIDATION_WAIT=1", "unshare", "--net", "--mount"]
        process = subprocess.Popen([*command, *script], cwd=directory, stdout=log, stderr=log)
    try:
        eventually(lambda: process.poll() is not None or "Running on" in (directory / "moto.log").read_text(), 180)
        assert process.poll() is None, (directory / "moto.log").read_text()
        yield Moto(directory, process.pid)
    finally:
        process.kill()
        process.wait()
