"""The section `[etcd]` of the configuration file. See `node.config.schema` for the others."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from consensus.model.members import MAX_ETCD_ENDPOINTS, EtcdEndpoint, EtcdPrefix
from node.config.section import ConfigSection


class EtcdConfig(ConfigSection, frozen=True):
    """The etcd that orders the cluster's log in place of the embedded Raft.

    A new cluster uses it from the start. An existing one uses it after `meridian admin migrate`.
    """

    endpoints: Annotated[
        tuple[EtcdEndpoint, ...],
        Meta(max_length=MAX_ETCD_ENDPOINTS, title="URLs of the form http://HOST:PORT or https://HOST:PORT"),
        Meta(
            description="The client URLs of the members of etcd, nearest first. If this is empty in a cluster that "
            "runs on etcd, the node uses the URLs with which the cluster was created or migrated."
        ),
    ] = ()
    prefix: Annotated[
        EtcdPrefix,
        Meta(description="The prefix of all keys in etcd. It is read only when a cluster is created or migrated."),
    ] = "/meridian"
    ca: Annotated[
        str, Meta(description="The path of a PEM file with the CA of etcd. If empty, the system's CAs are trusted.")
    ] = ""
    certificate: Annotated[str, Meta(description="The path of a PEM file with a client certificate for etcd.")] = ""
    key: Annotated[str, Meta(description="The path of a PEM file with the private key for etcd.certificate.")] = ""
    username: Annotated[str, Meta(description="The user in etcd, who must be able to read and write the prefix.")] = ""
    password_file: Annotated[str, Meta(description="The path of a file whose first line is the user's password.")] = ""
