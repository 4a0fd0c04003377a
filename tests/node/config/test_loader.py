"""Loading and validating the configuration from a file and from environment variables."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.model.members import Member, Membership
from node.cli.config import format_toml, key_description
from node.config.contacts import Contacts, store_contacts
from node.config.loader import (
    ConfigError,
    describe_accepted_values,
    environment,
    export,
    key_types,
    load,
    load_with_origins,
    read_initial_password,
    section_types,
)
from node.config.schema import Config, HttpConfig
from tests.support.seeds import examples

OPEN = '[auth]\nmode = "none"\n'


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "meridian.toml"


def write_config(file: Path, text: str) -> Path:
    file.write_text(text)
    return file


def test_defaults_apply_without_a_file() -> None:
    config = load(None, {})
    assert config == msgspec.structs.replace(Config(), node=config.node)
    assert config.data == Path("data").absolute()


def test_environment_overrides_file_and_file_overrides_defaults(file: Path) -> None:
    write_config(file, '[node]\nregion = "eu"\nname = "a"\n[limits]\nidle_seconds = 5\n')
    traced = load_with_origins(file, {"MERIDIAN_NODE_NAME": "b", "MERIDIAN_LIMITS_UPLOADS": "7"})
    assert (traced.config.node.region, traced.config.node.name) == ("eu", "b")
    assert (traced.config.limits.idle_seconds, traced.config.limits.uploads) == (5.0, 7)
    assert traced.origins["node.region"] == "file"
    assert traced.origins["node.name"] == "MERIDIAN_NODE_NAME"
    assert traced.origins["limits.page_size"] == "default"


def test_variables_are_converted_to_the_type_of_their_key() -> None:
    variables = {
        "MERIDIAN_AUTH_MODE": "none",
        "MERIDIAN_LISTEN_ALLOW_UNAUTHENTICATED": "true",
        "MERIDIAN_LISTEN_ADDRESS": "[::]:443",
        "MERIDIAN_TELEMETRY_TRACE_RATIO": "0.5",
        "MERIDIAN_TELEMETRY_LOG_LEVEL": "debug",
        "MERIDIAN_REGISTRY_DELETE_TAGS": "0",
        "MERIDIAN_S3_PATH_STYLE": "true",  # The section name contains a digit.
    }
    config = load(None, variables)
    assert config.listen.allow_unauthenticated is True
    assert config.listen.address == "[::]:443"
    assert config.telemetry.trace_ratio == 0.5
    assert config.telemetry.log_level == "debug"
    assert config.registry.delete_tags is False
    assert config.s3.path_style is True


def test_http_settings_can_be_set_by_variables() -> None:
    variables = {
        "MERIDIAN_HTTP_EXTERNAL_URL": "https://[2001:db8::1]:8443/",
        "MERIDIAN_HTTP_TRUSTED_PROXIES": "10.0.0.0/8, 2001:db8::1",
        "MERIDIAN_HTTP_CORS_ORIGINS": "*",
    }
    assert load(None, variables).http == HttpConfig(
        external_url="https://[2001:db8::1]:8443/", trusted_proxies=("10.0.0.0/8", "2001:db8::1"), cors_origins=("*",)
    )


def test_unrelated_environment_variables_are_ignored() -> None:
    others = {
        "MERIDIAN_DATA": "/x",
        "MERIDIAN_CONFIG": "/y",
        "PATH": "/bin",
        "MERIDIAN_NODE_SERVICE_HOST": "10.0.0.1",  # Kubernetes sets these for a service called meridian-node.
        "MERIDIAN_NODE_PORT_5000_TCP": "tcp://10.0.0.1:5000",
    }
    assert load(None, others) == load(None, {})


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[node", "not valid TOML"),
        ("[storage]\ncache_max_bytes = 10GB", 'needs quotes: cache_max_bytes = "10GB"'),
        ('region = "eu"', "[region]: unknown section; valid sections are node, listen"),
        ("[nodes]", "[nodes]: unknown section"),
        ('[etcd]\nendpoints = ["etcd:2379"]', "[etcd] endpoints: expected"),
        ('[etcd]\nendpoints = ["http://etcd:70000"]', "[etcd] endpoints: expected ports from 1 to 65535"),
        ('[etcd]\nendpoints = ["http://etcd:2379"]\nca = "ca.crt"', "[etcd] endpoints: expected https:// URLs"),
        ('[etcd]\nusername = "a"\npassword_file = "b"', "[etcd] endpoints: expected a value because credentials"),
        ('[etcd]\ncertificate = "a"', "[etcd] certificate and key: expected both or neither"),
        ('[node]\nregon = "eu"', "[node] regon: unknown key; valid keys are region, name"),
        ('[node]\nregion = "EU"', "[node] region: expected a string matching [a-z][a-z0-9-]{0,31}, got 'EU'"),
        ('[node]\nregion = "eu\\n"', "[node] region: expected a string matching"),
        ('[node]\ngateways = "2"', "[node] gateways: expected a whole number at least 0 and at most 256, got '2'"),
        ('[node]\ndata_dir = "a\\u0000b"', "[node] data_dir: expected a UTF-8 path without NUL"),
        ('[s3]\ncloudfront_key_id = "K1"\ncloudfront_key = "k"', "and public_endpoint: expected all three"),
        ('[s3]\ncloudfront_key = "k"\npublic_endpoint = "https://cdn"', "and public_endpoint: expected all three"),
        ('[s3]\nencryption = "aws:kms"', "[s3] kms_key: expected a key with aws:kms"),
        ('[s3]\nkms_key = "alias/layers"', "[s3] encryption: expected aws:kms because kms_key is set"),
        ("[cluster]", "[cluster] address: expected the address at which"),
        ('[cluster]\naddress = "a:1/1"', "[cluster] address: invalid address"),
        ('[cluster]\naddress = "a"\njoin = ["b:70000"]', "[cluster] join: expected ports"),
        ('[cluster]\naddress = "a"\nmembers = []', "[cluster] members: this key no longer exists"),
        ("[node]\ngateways = 257", "expected a whole number at least 0 and at most 256"),
        ("[supervisor]\ndrain_seconds = 30", "[supervisor] drain_seconds: expected a number above 0 and below 30"),
        ("[supervisor]\ndrain_seconds = nan", "[supervisor] drain_seconds: expected a number"),
        ("[limits]\nidle_seconds = inf", "[limits] idle_seconds: expected a number"),
        ("[limits]\nidle_seconds = nan", "[limits] idle_seconds: expected a number"),
        ('[outbound]\nallowed_networks = ["ldap"]', "[outbound] allowed_networks: expected an IP address or network"),
        (f'{OPEN}[listen]\naddress = "0.0.0.0:5000"\nallow_plaintext = true', 'and auth.mode is "none"'),
        ('[auth]\nmode = "closed"', "[auth] mode: expected one of none, rbac, got 'closed'"),
        ("[registry]\ndelete_tags = 1", "[registry] delete_tags: expected true or false, got 1"),
        ('[listen]\naddress = "5000"', "[listen] address: expected host:port, got '5000'"),
        ('[listen]\naddress = "127.0.0.1:70000"', "[listen] address: expected a port of at most 65535"),
        ('[listen]\nadmin = "127.0.0.1:5000"', "four different addresses"),
        ('[listen]\ntls_key = "k"', "tls_certificate and tls_key: expected both or neither"),
        ("[limits]\nurl_bytes = 40000", "[limits] url_bytes: expected at most header_bytes"),
        ("[supervisor]\nrestart_backoff_min_seconds = 20", "expected at most restart_backoff_max_seconds"),
        ("[wal]\nretain_bytes = 65536", "[wal] segment_bytes: expected at most retain_bytes"),
        ('[storage]\ncache_max_bytes = 1\n[s3]\nbucket = "b"', "[storage] cache_max_bytes: expected 0 with s3.bucket"),
        (f'{OPEN}[listen]\naddress = "0.0.0.0:5000"', 'is reachable from other machines and auth.mode is "none"'),
        ('[listen]\nadmin = "0.0.0.0:5100"', "admin: 0.0.0.0:5100 is reachable from other machines"),
        ('[http]\nexternal_url = "example.com"', "[http] external_url: expected an http or https URL"),
        ('[http]\nexternal_url = "https://example.com/v2"', "[http] external_url: expected an http or https URL"),
        ('[http]\ntrusted_proxies = "10.0.0.1"', "trusted_proxies: expected a list of at most 256 IP addresses"),
        ('[http]\ntrusted_proxies = ["lb.example.com"]', "[http] trusted_proxies: expected an IP address or network"),
        ('[http]\ntrusted_proxies = ["10.0.0.1/8"]', "10.0.0.1/8 has host bits set"),
        ("[http]\nproxy_protocol = true", "trusted_proxies: expected a value because http.proxy_protocol is true"),
        ('[http]\nforwarded_headers = "both"', "[http] forwarded_headers: expected one of forwarded, x-forwarded"),
        ('[http]\ncors_origins = ["https://example.com/"]', "cors_origins: expected a list of at most 256 origins"),
        ('[http]\ncors_origins = ["null"]', "cors_origins: expected a list of at most 256 origins"),
        ('[telemetry]\notlp_endpoint = "collector"', "[telemetry] otlp_endpoint: expected a string matching"),
    ],
)
def test_error_for_an_invalid_file_names_the_setting(file: Path, text: str, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load(write_config(file, text), {})
    assert message in str(caught.value)


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("MERIDIAN_NODE_REGON", "eu", "MERIDIAN_NODE_REGON: unknown key; valid keys are region"),
        ("MERIDIAN_NODE_DATA_DIR", "a\udcffb", "MERIDIAN_NODE_DATA_DIR: expected a UTF-8 string"),
        ("MERIDIAN_NODE_GATEWAYS", "many", "MERIDIAN_NODE_GATEWAYS: expected a whole number"),
        ("MERIDIAN_REGISTRY_DELETE_TAGS", "yes", "MERIDIAN_REGISTRY_DELETE_TAGS: expected true or false, got 'yes'"),
    ],
)
def test_error_for_an_invalid_variable_names_the_variable(name: str, value: str, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load(None, {name: value})
    assert str(caught.value).startswith(message)


def test_directory_name_that_is_not_utf_8_is_rejected(tmp_path: Path) -> None:
    directory = tmp_path / "a\udcffb"
    directory.mkdir()
    with pytest.raises(ConfigError, match=r"\[node\] data_dir: expected a UTF-8 path"):
        load(write_config(directory / "meridian.toml", "[node]"), {})


def test_initial_password_is_the_first_line_of_its_file(file: Path) -> None:
    config = load(write_config(file, '[auth]\ninitial_admin_password_file = "password"'), {})
    for start, end in (("", ""), ("", "\n"), ("", "\r\nsecond line"), ("\ufeff", "\r\n")):
        (file.parent / "password").write_bytes(f"{start} a long password {end}".encode())
        assert read_initial_password(config) == " a long password "
    for content in (b"", b"eleven char\r\n", b"x" * 1025, b"\xff" * 20, b"password1234"):
        (file.parent / "password").write_bytes(content)
        with pytest.raises(ConfigError, match=r"\[auth\] initial_admin_password_file: "):
            read_initial_password(config)


def test_missing_or_binary_file_is_rejected(file: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be read: No such file"):
        load(file, {})
    file.write_bytes(b"\xff")
    with pytest.raises(ConfigError, match="line 1 is not UTF-8 text: save it as UTF-8"):
        load(file, {})


def test_relative_paths_are_resolved_against_the_config_file(file: Path) -> None:
    write_config(file, '[node]\ndata_dir = "x/../d"\n[listen]\ntls_certificate = "c.pem"\ntls_key = "/etc/k.pem"\n')
    config = load(file, {"MERIDIAN_NODE_RUNTIME_DIR": "run"})
    assert config.data == file.parent / "d"
    assert config.listen.tls_certificate == str(file.parent / "c.pem")
    assert config.listen.tls_key == "/etc/k.pem"
    assert config.node.runtime_dir == str(file.parent / "run")


def test_logins_are_required_even_on_loopback_unless_that_is_waived(file: Path) -> None:
    assert load(None, {}).auth.mode == load(write_config(file, '[node]\ndata_dir = "data"'), {}).auth.mode == "rbac"


def test_allow_unauthenticated_permits_a_public_address(file: Path) -> None:
    config = load(write_config(file, f'{OPEN}[listen]\naddress = "0.0.0.0:5000"\nallow_unauthenticated = true\n'), {})
    assert config.listen.address == "0.0.0.0:5000"


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ("", "without TLS"),
        ("allow_unauthenticated = true", "without TLS"),
        ("allow_plaintext = true", ""),
        ('tls_certificate = "a"\ntls_key = "b"', ""),
        ('allow_plaintext = true\nallow_unauthenticated = true\nadmin = "0.0.0.0:5100"', "allow_remote_admin"),
        ('allow_plaintext = true\nallow_remote_admin = true\nadmin = "0.0.0.0:5100"', ""),
    ],
)
def test_public_address_with_authentication_needs_tls_or_a_waiver(file: Path, keys: str, error: str) -> None:
    write_config(file, f'[auth]\nmode = "rbac"\n[listen]\naddress = "0.0.0.0:5000"\n{keys}\n')
    if error:
        with pytest.raises(ConfigError, match=error):
            load(file, {})
    else:
        assert load(file, {}).auth.mode == "rbac"


def test_exposure_error_and_description_say_that_the_admin_address_is_read_only() -> None:
    with pytest.raises(ConfigError, match="any client could read the node's status and metrics"):
        load(None, {"MERIDIAN_LISTEN_ADMIN": "0.0.0.0:5100"})
    keys = key_types(section_types()["listen"])
    assert "read-only" in key_description(keys["admin"])
    assert "management API still serves only local clients" in key_description(keys["allow_unauthenticated"])


@pytest.mark.parametrize(
    ("text", "address", "listeners"),
    [
        ('address = "a"', "a:5200/5300", ("0.0.0.0:5200", "0.0.0.0:5300")),
        ('address = "a:7000/443"', "a:7000/443", ("0.0.0.0:7000", "0.0.0.0:443")),
        ('address = "[::1]"', "[::1]:5200/5300", ("[::]:5200", "[::]:5300")),
        ('address = "a"\n[listen]\nraft = "10.0.0.1:1"', "a:1/5300", ("10.0.0.1:1", "0.0.0.0:5300")),
    ],
)
def test_address_and_listeners_agree_on_ports(file: Path, text: str, address: str, listeners: tuple[str, str]) -> None:
    config = load(write_config(file, f"[cluster]\n{text}"), {})
    assert (config.cluster.address, (config.listen.raft, config.listen.peer_api)) == (address, listeners)


def test_member_has_its_contacts_from_the_data_directory_and_its_own_address_from_the_file(file: Path) -> None:
    config = load(write_config(file, '[cluster]\naddress = "new"'), {})
    assert (config.cluster.id, config.cluster.members) == ("", ())

    config.data.mkdir()
    store_contacts(config.data, Contacts("c" * 32, {"node-1": ("old:1", "old:2"), "us": ("us:1", "us:2")}, "learner"))
    cluster = load(file, {}).cluster
    assert (cluster.id, cluster.role) == ("c" * 32, "learner")
    assert cluster.addresses == {"node-1": "new:5200", "us": "us:1"}
    assert cluster.peer_api_addresses == {"node-1": "new:5300", "us": "us:2"}


def test_contacts_follow_the_members_that_join_move_or_leave() -> None:
    known = dict.fromkeys(("kept", "moved", "removed", "replaced"), ("old:1", "old:2"))
    members = [Member(name, name, "", "new:1", "new:2", moved=name == "moved") for name in (*known, "joined")]
    membership = Membership("id", 1, tuple(members)).without("removed").without("replaced", replaced=True)

    addresses = Contacts("id", known).following(membership).addresses
    assert {name: raft for name, (raft, _) in addresses.items()} == {
        "kept": "old:1",
        "moved": "new:1",
        "replaced": "old:1",
        "joined": "new:1",
    }


def test_port_zero_may_be_used_by_several_listeners(file: Path) -> None:
    load(write_config(file, '[listen]\naddress = "127.0.0.1:0"\nadmin = "127.0.0.1:0"\nraft = "127.0.0.1:0"\n'), {})


def test_every_key_has_a_description_and_accepted_values() -> None:
    for kind in section_types().values():
        assert kind.__doc__
        for key, expected in key_types(kind).items():
            assert key_description(expected)
            assert describe_accepted_values(key, expected)


KEYS = [(section, key) for section, kind in section_types().items() for key in key_types(kind)]


@settings(max_examples=examples(100))
@given(st.sampled_from(KEYS), st.text() | st.integers() | st.floats() | st.booleans() | st.none() | st.lists(st.text()))
def test_any_value_is_accepted_or_rejected_with_its_key(setting: tuple[str, str], value: Any) -> None:
    section, key = setting
    text = format_toml(value) if isinstance(value, str | int | bool) else repr(value)
    try:
        document = tomllib.loads(f"[{section}]\n{key} = {text}\n")
    except tomllib.TOMLDecodeError:
        return
    try:
        config = msgspec.convert(document, Config)
    except msgspec.ValidationError as error:
        assert f"$.{section}.{key}" in str(error)  # noqa: PT017
    else:
        loaded = getattr(getattr(config, section), key)
        assert (list(loaded) if isinstance(loaded, tuple) else loaded) == document[section][key]


def test_exported_variables_appear_in_the_environment() -> None:
    name = "MERIDIAN_TEST_EXPORT"
    export(name, "1")
    try:
        assert environment()[name] == "1"
    finally:
        export(name, None)
    assert name not in environment()
