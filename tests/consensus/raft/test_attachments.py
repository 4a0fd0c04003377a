"""The messages of the lease service that travel inside Raft messages."""

from consensus.raft.attachments import Attachments, attachment_of
from tests.support.raft.simulated_cluster import simulated_cluster


def test_newest_attachment_travels_once_and_counts_only_between_members(tmp_path):
    with simulated_cluster(tmp_path, bootstrap="a") as cluster:
        cluster.wait_for_roles()
        sender, receiver = cluster.members["a"].core, cluster.members["b"].core
        ids = {"from": sender.identity.member.id, "to": receiver.identity.member.id}
        message = {"type": "append_entries", "cluster_id": sender.membership.cluster_id, **ids}

        sent = []
        attachments = Attachments()
        attachments.put("b", b"older")
        attachments.put("b", b"newer")
        for peer in ("c", "b", "b"):
            attachments.send(lambda _, outgoing: sent.append(outgoing), peer, message)
        assert [attachment_of(receiver, "a", outgoing) for outgoing in sent] == [None, b"newer", None]

        for field in ("from", "to", "cluster_id", "attachment"):
            assert attachment_of(receiver, "a", sent[1] | {field: "other"}) is None
        assert attachment_of(receiver, "c", sent[1]) is attachment_of(receiver, "stranger", sent[1]) is None
