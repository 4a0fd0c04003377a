"""The conversion of the frozen cluster of 1.0.0rc1, with real processes."""

from tests.support.conversion import (
    assert_images_pull,
    assert_logins_and_rules_work,
    convert_cluster,
    node_in,
    read_facts,
    run,
    unpack,
    use_free_ports,
)


def test_converted_cluster_keeps_images_logins_rules_and_audit_trail(tmp_path):
    use_free_ports(unpack(tmp_path))
    facts = read_facts(tmp_path)

    with node_in(tmp_path / "eu") as eu, node_in(tmp_path / "us") as us:
        convert_cluster(eu, us)

        for node in (eu, us):
            assert_images_pull(node, facts, facts["images"])
        assert_logins_and_rules_work(us, facts)
        with us.client() as client:
            resident = client.get("/v2/eu-only/app/manifests/v1", auth=("admin", facts["password"]))
        assert "residency" in resident.text

        run(us, "tag", "restore", "team/app:deleted")
        run(us, "audit", "verify", "--checkpoint", tmp_path / "checkpoint.jsonl")
        run(eu, "admin", "check")
        for node in (eu, us):  # Some blobs are missing until their member has joined.
            assert node.errors_logged() == node.count_events("images_lost"), node.log_tail()
