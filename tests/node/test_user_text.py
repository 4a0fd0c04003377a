"""Every option, key and field that takes a file or a secret gets one with a byte order mark and CRLF."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import msgspec
import pytest
import yaml
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from chaos.drills.spec import built_in_files, load_drill
from chaos.lab.topology import DEFAULT_TOPOLOGY, load_topology
from consensus.etcd import client as etcd
from node import network
from node.cli.main import cli
from node.client.api import ApiClient
from node.client.logins import SavedLogin
from node.config import loader
from node.config.buckets import S3Config
from node.config.outbound import OutboundConfig
from node.features.content.resources.documents import InvalidDocuments, read_documents
from node.features.content.resources.explain import EXAMPLES_FILE
from node.features.external.imports.source import source_registry
from node.features.loaded import KINDS
from node.features.operations.enrollment.protocol import Token
from node.pki.ca import CA_CERTIFICATE, CA_KEY, CertificateAuthority
from node.pki.tls import tls_context
from node.resources.validation import validate
from node.schemas.resources import ResourceDocument
from node.storage.bucket import azure, gcs, s3
from node.storage.bucket.cloudfront import CloudFront
from tests.support.certificates import make_certificate
from tests.support.identity.team import Team
from tests.support.identity.team import team as team
from tests.support.saved_files import COVERED_INPUTS, as_windows, covers, save, save_again
from tests.support.security.advisories import convert_file
from tests.support.storage import clouds
from tests.support.terminal import terminal as terminal

PASSWORD = "violet anchor moves twelve"
COMMENT = "# Autorité de certification\n"
EXAMPLES = yaml.load(EXAMPLES_FILE.read_bytes(), yaml.CSafeLoader)
PASSPHRASE_COMMANDS = ("backup create", "backup list", "backup verify", "backup restore", "admin clean-backups")
KINDS_BY_NAME = {kind.name: kind for kind in KINDS}
SECRET_FIELDS = [f"{kind.name}.{field}" for kind in KINDS for field in kind.secret_fields]
CA_FIELDS = [f"{kind.name}.ca_certificate" for kind in KINDS if "ca_certificate" in kind.schema["properties"]]

# Meridian writes these files, and no user does.
WRITTEN_BY_MERIDIAN = {
    "admin clean-drill --work",
    "cluster upgrade --progress-file",
    "config init file",
    "drill run --work",
    "image import --resources-file",
    "image scan --sarif",
    "node.data_dir",
    "node.runtime_dir",
}
_FILE_IN_DESCRIPTION = re.compile(r"\bPEM\b|\.json\b|\bJSON\b|path of")


def command_inputs(command: click.Command, path: str) -> Iterator[str]:
    for parameter in command.params:
        name = parameter.opts[0]
        is_file = isinstance(parameter.type, click.File) or getattr(parameter.type, "file_okay", False)
        if is_file or "FILE" in (parameter.metavar or "") or name.endswith(("-stdin", "-file")):
            yield name if name in ("--ca", "--config") else f"{path} {name}".strip()
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from command_inputs(command.get_command(context, name), f"{path} {name}")


def configuration_inputs() -> Iterator[str]:
    for section, section_type in loader.section_types().items():
        for key, annotation in loader.key_types(section_type).items():
            names_file = key.endswith("_file") or _FILE_IN_DESCRIPTION.search(repr(annotation))
            if names_file or key in loader.PATH_KEYS.get(section, ()):
                yield f"{section}.{key}"


def resource_inputs() -> Iterator[str]:
    yield from SECRET_FIELDS
    for kind in KINDS:
        for struct, schema in ((kind.name, kind.schema), *kind.schema.get("$defs", {}).items()):
            for name, field in schema.get("properties", {}).items():
                is_text = "string" in (field.get("type"), field.get("items", {}).get("type"))
                if is_text and "enum" not in field and _FILE_IN_DESCRIPTION.search(field.get("description", "")):
                    yield f"{struct}.{name}"


@pytest.mark.e2e  # Loading every command takes a second.
def test_every_input_is_tried() -> None:
    inputs = {*command_inputs(cli, ""), *configuration_inputs(), *resource_inputs()}
    assert inputs - WRITTEN_BY_MERIDIAN - COVERED_INPUTS == set()
    assert WRITTEN_BY_MERIDIAN - inputs == set()


@pytest.fixture
def certificate(tmp_path: Path) -> Path:
    """A certificate with a comment that is not ASCII. Its key is beside it, in key.pem."""
    make_certificate(tmp_path / "certificate.pem", tmp_path / "key.pem")
    save_again(tmp_path / "key.pem")
    return save_again(tmp_path / "certificate.pem", COMMENT)


def text_of(path: Path) -> str:
    return path.read_bytes().decode()


def stored_spec(kind: str, **fields: Any) -> dict[str, Any]:
    example = EXAMPLES[kind]
    resource = ResourceDocument(kind, example["name"], example["spec"] | fields)
    return validate(resource, KINDS_BY_NAME, 1000)


@covers("--config", "auth.initial_admin_password_file", "cluster.token_file")
def test_configuration_and_its_secrets(tmp_path: Path) -> None:
    save(tmp_path / "password", PASSWORD)
    config = loader.load(save(tmp_path / "meridian.toml", '[auth]\ninitial_admin_password_file = "password"'), {})
    assert loader.read_initial_password(config) == PASSWORD

    token = "0123456789abcdef0123456789abcdef"
    assert Token.read(str(save(tmp_path / "token", token))) == Token(token.encode())


def test_syntax_errors_name_characters_that_cannot_be_seen(tmp_path: Path) -> None:
    with pytest.raises(loader.ConfigError, match="line 2 has a left double quotation mark"):
        loader.load(save(tmp_path / "meridian.toml", "[node]\nregion = \u201ceu\u201d"), {})
    for text, hint in (("kind:\u00a0Robot\nname: ci", "line 1 has a no-break space"), ("spec:\n\ta: b", "with spaces")):
        with pytest.raises(InvalidDocuments, match=hint):
            read_documents([save(tmp_path / "robot.yaml", text)])


@covers("listen.tls_certificate", "listen.tls_key", "outbound.ca_file", "--ca", "image import --source-ca")
def test_certificates(certificate: Path) -> None:
    tls_context(certificate, certificate.with_name("key.pem"))
    assert x509.load_pem_x509_certificates(certificate.read_bytes())  # As `doctor` and the check of its expiry do.
    network.check_ca_file(OutboundConfig(ca_file=str(certificate)))
    assert len(ApiClient("https://127.0.0.1:1", str(certificate)).tls.get_ca_certs()) == 1
    source = source_registry("https://127.0.0.1:1", "", certificate, (), has_stdin=False)
    assert "-----BEGIN CERTIFICATE-----" in source.ca_certificate


@pytest.mark.parametrize(
    ("content", "message"),
    [(b"", "expected the PEM format"), ("-----BEGIN".encode("utf-16"), "line 1 is not UTF-8 text: save it as UTF-8")],
)
def test_unusable_ca_file_is_named_and_never_replaced_by_the_systems_cas(
    tmp_path: Path, content: bytes, message: str
) -> None:
    (tmp_path / "ca.pem").write_bytes(content)
    with pytest.raises(OSError, match=f"{message}.*ca.pem"):
        ApiClient("https://127.0.0.1:1", str(tmp_path / "ca.pem"))


@covers("cluster create --ca-dir")
def test_company_ca(tmp_path: Path) -> None:
    authority = CertificateAuthority.create()
    for name in (CA_CERTIFICATE, CA_KEY):
        save(tmp_path / name, COMMENT + authority.files[name].decode())
    assert CertificateAuthority.load(tmp_path).files == authority.files


@covers("etcd.ca", "etcd.certificate", "etcd.key", "etcd.password_file")
async def test_etcd_credentials(certificate: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    requests = []

    async def authenticate(_: object, method: str, request: Any, *__: object, token: str) -> Any:
        requests.append(request.password)
        return etcd.api.AuthenticateResponse(token="token")

    pems = []
    credentials = etcd.grpc.ssl_channel_credentials
    monkeypatch.setattr(etcd.grpc, "ssl_channel_credentials", lambda *given: pems.extend(given) or credentials(*given))
    monkeypatch.setattr(etcd.EtcdConnection, "_call_once", authenticate)
    password_file = save(certificate.with_name("password"), PASSWORD)
    paths = map(str, (certificate, certificate, certificate.with_name("key.pem")))
    connection = etcd.EtcdConnection(etcd.EtcdAccess((), *paths, "root", str(password_file)), "https://127.0.0.1:1")
    await connection.open()
    await connection.close()
    assert (requests, [pem.isascii() for pem in pems]) == ([PASSWORD], [True] * 3)


@pytest.mark.e2e
@covers("s3.credentials", "s3.cloudfront_key", "azure.credentials", "gcs.credentials")
async def test_cloud_credentials(tmp_path: Path) -> None:
    keys = save(tmp_path / "keys", f"[default]\n{COMMENT}aws_access_key_id = id\naws_secret_access_key = secret")
    session = s3.AwsSession()
    await s3._load_credentials(session, S3Config(credentials=str(keys)))
    assert (await session.get_credentials()).secret_key == "secret"

    key = save(tmp_path / "cloudfront.pem", clouds._private_key())
    CloudFront(S3Config(cloudfront_key=str(key), cloudfront_key_id="id", public_endpoint="https://example.com"))

    account_key = save_again(clouds.azure_settings("", tmp_path).credentials)
    assert azure._read_account_key(str(account_key)) == clouds.ACCOUNT_KEY
    service_account = save_again(clouds.gcs_settings("", tmp_path).credentials)
    assert gcs._load_credentials(str(service_account), None).service_account_email == clouds.SERVICE_ACCOUNT


@covers("lab up --topology", "advisories import paths")
def test_drills_topologies_and_feeds(tmp_path: Path) -> None:
    drill = built_in_files()["region-loss"]
    assert load_drill(save(tmp_path / "drill.yaml", drill.read_text())) == load_drill(drill)
    assert load_topology(save(tmp_path / "topology.toml", DEFAULT_TOPOLOGY.read_text())) == load_topology()

    scores = save(tmp_path / "epss.csv", "CVE-2024-1,0.5,0.9\nCVE-2024-2,0.25,0.9")
    catalog = save(tmp_path / "kev.json", json.dumps({"vulnerabilities": [{"cveID": "CVE-2024-1"}]}, indent=1))
    assert [convert_file(feed)[0].records for feed in (scores, catalog)] == [{"EPSS": 2}, {"KEV": 1}]


@covers("user create --password-stdin", "user update --password-stdin", "login --password-stdin")
async def test_passwords(team: Team) -> None:
    await team.run("root", "user create dana --password-stdin", as_windows(PASSWORD))
    assert (await team.node.call(("dana", PASSWORD), "GET", "/auth/identity")).is_success
    await team.run("root", "user update dana --password-stdin", as_windows(f"{PASSWORD} times"))
    assert (await team.node.call(("dana", f"{PASSWORD} times"), "GET", "/auth/identity")).is_success

    team.users["dana"] = "dana", as_windows(f"{PASSWORD} times")
    assert (await team.json("dana", "whoami"))["principal"] == "user:dana"
    await team.terminal.log_in(team.users["dana"])
    assert "placeholder" in await team.run("root", "user create eve --password-stdin", "${EVE_PASSWORD}", 1)
    assert "UTF-16" in await team.run("root", "user create eve --password-stdin", "\0".join(PASSWORD), 1)


@covers("image import --source-password-stdin")
def test_password_of_an_import(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MERIDIAN_SOURCE_PASSWORD", as_windows(PASSWORD))
    for has_stdin in (False, True):
        with click.testing.CliRunner().isolation(as_windows(PASSWORD)):
            assert source_registry("https://127.0.0.1:1", "ci", None, (), has_stdin=has_stdin).password == PASSWORD


@covers("login --token-file")
def test_token_of_a_workload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sent = []
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(ApiClient, "request_tokens", lambda *_, **fields: sent.append(fields["password"]))
    login = SavedLogin(name="ci", server="http://127.0.0.1:1", token_file=str(save(tmp_path / "token", "a.b.c")))
    ApiClient(login.server, login=login)._renew(login)
    assert sent == ["a.b.c"]


@covers("apply --filename", "diff --filename", "api --input", "repo update --readme")
async def test_files_of_commands(team: Team) -> None:
    first, second = (as_windows(f"---\nkind: Group\nname: {name}\nspec:\n  members: []") for name in "ab")
    assert await team.run("root", "apply -f - --owner git", first + second) == "Group/a created\nGroup/b created\n"
    save("groups.yaml", "kind: Group\nname: a\nspec: {members: []}")
    drift = json.loads(await team.run("root", "diff -f groups.yaml --owner git --json", code=1))
    assert [(change["name"], change["action"]) for change in drift["changes"]] == [("b", "deleted")]

    save("robot.json", '{\n"spec": {"description": "é"}\n}')
    await team.run("root", "api -X PUT resources/Robot/cd --input robot.json")
    assert (await team.node.admin.get("/resources/Robot/cd"))["spec"] == {"description": "é"}

    await team.node.admin.node.push_image("pay/app", "v1")
    save("README.md", "# App\n\nText")
    await team.run("root", "repo update pay/app --readme README.md")
    assert (await team.node.admin.get("/repository-descriptions/pay/app"))["readme"] == "# App\n\nText\n"


@covers("audit verify export", "audit verify --checkpoint")
async def test_audit_files(team: Team) -> None:
    save("checkpoint", await team.run("root", "audit checkpoint"))
    save("export", await team.run("root", "audit list --json"))
    await team.run("root", "audit verify export --checkpoint checkpoint")


@covers(*SECRET_FIELDS)
@pytest.mark.parametrize("field", SECRET_FIELDS)
def test_secret_field(field: str) -> None:
    kind, name = field.split(".")
    others = {"username": "", "password": ""} if name == "token" else {}
    others |= {"username": "ci"} if name == "password" else {}
    others |= {"registry_username": "robot+scan"} if name == "registry_password" else {}
    others |= {"jwks_url": "https://example.com/keys"} if name == "jwks_bearer_token" else {}
    assert stored_spec(kind, **others, **{name: as_windows("/the-secret")})[name] == "/the-secret"
    for placeholder in ("${SECRET}", "$SECRET", "{{ .secret }}", "Bearer ${{ secrets.TOKEN }}"):
        with pytest.raises(Exception, match="only a placeholder"):
            stored_spec(kind, **others, **{name: as_windows(placeholder)})


@covers(*CA_FIELDS)
@pytest.mark.parametrize("field", CA_FIELDS)
def test_ca_field(field: str, certificate: Path) -> None:
    kind, name = field.split(".")
    assert stored_spec(kind, **{name: text_of(certificate)})[name].isascii()


@covers("Signers.public_keys", "NotationSigner.certificate", "KeylessSigner.trusted_root", "WorkloadIdentity.jwks")
@covers("ProvenanceRule.public_keys", "VexSource.document")
def test_keys_in_fields(certificate: Path) -> None:
    key = x509.load_pem_x509_certificate(certificate.read_bytes()).public_key()
    media_type = "application/vnd.dev.sigstore.trustedroot+json;version=0.1"
    root = {"mediaType": media_type, "certificateAuthorities": [1], "tlogs": [1], "ctlogs": [1]}
    signers = {
        "public_keys": [as_windows(key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode())],
        "notation": [{"certificate": text_of(certificate)}],
        "keyless": [{"issuer": "i", "identity": "i", "trusted_root": as_windows(json.dumps(root))}],
    }
    policy = stored_spec("AdmissionPolicy", require_signature=signers, require_provenance=signers)
    assert "\ufeff" not in msgspec.json.encode(policy).decode()

    vex = as_windows(json.dumps({"@context": "https://openvex.dev/ns/v0.2.0", "statements": []}))
    assert json.loads(stored_spec("VexSource", document=vex)["document"])
    assert json.loads(stored_spec("WorkloadIdentity", jwks=as_windows('{"keys": [{"kty": "EC"}]}'))["jwks"])


@covers(*(f"{command} --passphrase-file" for command in PASSPHRASE_COMMANDS))
@pytest.mark.parametrize("command", PASSPHRASE_COMMANDS)
def test_passphrase_of_a_backup(command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    group_name, name = command.split()
    context = click.Context(cli)
    found = cli.get_command(context, group_name).get_command(context, name)
    monkeypatch.setenv("MERIDIAN_PASSPHRASE", as_windows(PASSWORD))
    for options in ([], [f"--passphrase-file={save(tmp_path / 'passphrase', PASSWORD)}"]):
        assert found.make_context(name, [str(tmp_path), *options]).params["passphrase"] == PASSWORD

    monkeypatch.setenv("MERIDIAN_PASSPHRASE", "caf\udce9")
    with pytest.raises(click.UsageError, match="not UTF-8"):
        found.make_context(name, [str(tmp_path)])
