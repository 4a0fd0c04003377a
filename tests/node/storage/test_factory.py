"""Opening the configured blob store, and the errors for a store that cannot be used."""

from __future__ import annotations

import configparser
import json
import shutil
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec
import pytest

from bench.harness.s3_server import SeaweedServer
from consensus.system import clock, entropy
from node.config.schema import ClusterConfig, Config, LimitsConfig, NodeConfig, S3Config
from node.runtime.faults import Fault, FaultFile
from node.runtime.identity import NodeIdentity
from node.storage.base import StoreRecord
from node.storage.bucket import MAX_OBJECT_PARTS
from node.storage.factory import apply_store_limits, is_initialized, open_store
from replication.stores import BlobNotFound, InvalidStore, StoreUnavailable
from tests.support.content import typed_digest
from tests.support.gateway.node import STORE_ID, in_process_node
from tests.support.storage.buckets import PART_BYTES, connected, settings
from tests.support.waiting import until


@pytest.fixture
def s3_config(s3_server: SeaweedServer) -> S3Config:
    return settings(s3_server, f"{entropy.token_bytes(8).hex()}/")


def make_config(data: Path, s3: S3Config) -> Config:
    data.mkdir(exist_ok=True)
    return Config(node=NodeConfig(data_dir=str(data), region="eu"), s3=s3)


async def open_store_id(config: Config) -> str:
    """Open the configured store and return its id."""
    async with AsyncExitStack() as stack:
        return (await open_store(config, NodeIdentity.from_config(config), stack)).store_id


async def open_error(config: Config) -> str:
    with pytest.raises(InvalidStore) as caught:
        await open_store_id(config)
    return str(caught.value)


@pytest.mark.e2e
async def test_node_with_a_bucket_must_keep_using_it(tmp_path: Path, s3_config: S3Config) -> None:
    config = make_config(tmp_path, s3_config)
    assert not is_initialized(config)
    store = await open_store_id(config)
    assert is_initialized(config)
    assert await open_store_id(config) == store
    assert "none of s3.bucket, azure.container and gcs.bucket is set" in await open_error(
        make_config(tmp_path, S3Config())
    )
    assert "would delete the other's blobs" in await open_error(make_config(tmp_path / "other", s3_config))


async def test_node_with_local_blobs_cannot_switch_to_a_bucket(tmp_path: Path) -> None:
    assert (
        await open_store_id(make_config(tmp_path, S3Config()))
        == NodeIdentity.from_config(Config(node=NodeConfig(data_dir=str(tmp_path)))).store_id
    )
    assert "s3.bucket would hide them" in await open_error(make_config(tmp_path, S3Config(bucket="blobs")))


async def test_member_recreates_a_deleted_store_but_not_an_unmounted_one(tmp_path: Path) -> None:
    async with in_process_node(tmp_path) as rig:
        await rig.push_blob("team/app", b"content")
    identity = NodeIdentity(cluster_id="1" * 32, node_id="2" * 32, store_id=STORE_ID, upload_secret=b"s" * 32)
    standalone, directory = Config(node=NodeConfig(data_dir=str(tmp_path))), tmp_path / "blobs"
    member = msgspec.structs.replace(standalone, cluster=ClusterConfig(members=("eu=127.0.0.1:1", "us=127.0.0.1:2")))

    async def is_rejected(config: Config) -> bool:
        async with AsyncExitStack() as stack:
            try:
                await open_store(config, identity, stack)
            except InvalidStore as error:
                return "check that their disk is mounted" in str(error)
        return False

    shutil.rmtree(directory)
    assert await is_rejected(standalone)
    directory.symlink_to(disk := tmp_path / "not mounted")
    assert await is_rejected(member)
    disk.mkdir()
    assert await is_rejected(member)
    directory.unlink()
    assert not await is_rejected(member)
    shutil.rmtree(directory)
    directory.mkdir()
    assert await is_rejected(standalone)
    assert not await is_rejected(member)


@pytest.mark.slow
async def test_invalid_credentials_are_reported_with_the_reason(tmp_path: Path, s3_config: S3Config) -> None:
    keys, credentials_file = "[default]\naws_access_key_id = {}\naws_secret_access_key = wrong\n", tmp_path / "forged"
    store = msgspec.structs.replace(s3_config, credentials=str(credentials_file))
    for _ in range(2):  # In the second round the bucket is recorded, so a rejection could be mistaken for an outage.
        for content, message in (
            (keys.format("meridian"), "the secret key does not match the access key"),
            (keys.format("unknown"), "does not recognize the access key"),
            (keys.format("meridian").replace("default", "other"), "cannot load S3 credentials"),
            ("[default]\naws_access_key_id = meridian\n", "aws_secret_access_key"),
            ("[default]\ncredential_process = false\n", "cannot load S3 credentials"),
            ("no section", "cannot load S3 credentials"),
            ("", "cannot load S3 credentials"),
        ):
            credentials_file.write_text(content)
            assert message in await open_error(make_config(tmp_path / "data", store))
        assert await open_store_id(make_config(tmp_path / "data", s3_config))


@pytest.mark.e2e
async def test_credentials_come_only_from_the_configured_file(
    tmp_path: Path, s3_config: S3Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "unrelated")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "unrelated")
    store = await open_store_id(make_config(tmp_path / "data", s3_config))
    keys = configparser.ConfigParser()
    keys.read(s3_config.credentials)
    process_output = {"AccessKeyId": keys["default"]["aws_access_key_id"], "Version": 1}
    process_output |= {"SecretAccessKey": keys["default"]["aws_secret_access_key"]}
    (tmp_path / "keys.json").write_text(json.dumps(process_output))
    (tmp_path / "process").write_text(f"[default]\ncredential_process = cat {tmp_path / 'keys.json'}\n")
    with_process = msgspec.structs.replace(s3_config, credentials=str(tmp_path / "process"))
    assert await open_store_id(make_config(tmp_path / "data", with_process)) == store
    absent = msgspec.structs.replace(s3_config, credentials=str(tmp_path / "absent"))
    assert "absent does not exist" in await open_error(make_config(tmp_path / "data", absent))


@pytest.mark.e2e
async def test_emptied_bucket_is_usable_after_restoring_its_marker(tmp_path: Path, s3_config: S3Config) -> None:
    config, key = make_config(tmp_path, s3_config), f"{s3_config.prefix}STORE"
    store = await open_store_id(config)
    with connected(s3_config) as s3:
        s3.wait(s3.call("delete_object", Key=key))
        message = await open_error(config)
        assert "check that it is the right bucket" in message
        marker = message.partition("with the content ")[2].partition(". Blobs that")[0]
        s3.wait(s3.call("put_object", Key=key, Body=marker.encode()))
    assert await open_store_id(config) == store


async def check_injected_outage(config: Config) -> None:
    faults = FaultFile(config.data)
    outage = Fault(
        faults=("store-outage",), seconds=600, delay_ms=0, actor="", members=(), deadline=clock.boottime() + 600
    )
    digest = typed_digest(b"absent")
    async with AsyncExitStack() as stack:
        store = await open_store(config, NodeIdentity.from_config(config), stack, faults)
        faults.write(outage)
        await until(faults.store_outage)
        for operation in (
            store.open(digest),
            store.retain(digest, 6),
            store.delete(digest),
            store.is_empty(),
            store.read_record(StoreRecord.OWNER),
            store.write_record(StoreRecord.PROTECTED, b"0"),
        ):
            with pytest.raises(StoreUnavailable, match="a drill has injected"):
                await operation

        faults.write(msgspec.structs.replace(outage, deadline=clock.boottime()))
        await until(lambda: not faults.store_outage())
        with pytest.raises(BlobNotFound):
            await store.open(digest)


async def test_drill_makes_a_directory_unavailable_until_its_deadline(tmp_path: Path) -> None:
    await check_injected_outage(make_config(tmp_path, S3Config()))


@pytest.mark.e2e
async def test_drill_makes_a_bucket_unavailable_until_its_deadline(tmp_path: Path, s3_config: S3Config) -> None:
    await check_injected_outage(make_config(tmp_path, s3_config))


def test_blob_size_limit_respects_the_s3_part_count() -> None:
    s3_config = S3Config(bucket="blobs", part_bytes=PART_BYTES)
    assert apply_store_limits(Config(s3=s3_config)).limits.blob_bytes == MAX_OBJECT_PARTS * PART_BYTES
    small = LimitsConfig(blob_bytes=1000)
    assert apply_store_limits(Config(s3=s3_config, limits=small)).limits == small
    assert apply_store_limits(Config()) == Config()
