# The evidence for each sentence of README.md. test_evidence.py describes the format.

- text: >-
    Meridian is an OCI container registry that runs as one cluster across several regions, so a tag means the same image
    everywhere.
  tests:
    - clients/test_conformance.py::test_oci_conformance_suite_passes
    - e2e/cluster/test_regions.py::test_writes_are_immediately_visible_in_all_regions

- text: It is for platform teams that host their own registry in more than one region or data center.
  exempt: audience

- text: >-
    Tags and manifests are in a Raft log: a leader orders each write, and a quorum stores it before it is acknowledged.
  tests:
    - chaos/crash/test_cluster.py::test_acknowledged_writes_survive_outage_in_every_region
    - e2e/cluster/test_regions.py::test_leader_failover_loses_no_acknowledged_write
    - e2e/cluster/test_regions.py::test_region_without_quorum_marks_reads_stale_and_recovers

- text: Layers are copied between regions on demand or by policy.
  tests:
    - clients/test_skopeo_regions.py::test_pushed_image_is_immediately_available_in_other_regions
    - e2e/cluster/test_policy.py::test_rule_replicates_images_and_their_referrers

- text: A node needs no external database.
  tests:
    - test_smoke.py::test_image_pushed_in_one_region_is_pulled_from_the_others

- text: No replication lag for tags. When a push returns, every connected region serves the new image.
  tests:
    - clients/test_skopeo_regions.py::test_pushed_image_is_immediately_available_in_other_regions
    - e2e/cluster/test_regions.py::test_writes_are_immediately_visible_in_all_regions
    - chaos/histories/test_runs.py::test_history_is_linearizable_under_faults

- text: No primary region. Clients push to any region, and a cluster of three keeps accepting pushes when one fails.
  tests:
    - e2e/cluster/test_regions.py::test_upload_requests_can_go_to_different_regions
    - e2e/cluster/test_regions.py::test_two_regions_keep_serving_without_the_third

- text: A region that is cut off keeps serving the images that it has.
  tests:
    - e2e/cluster/test_access.py::test_partitioned_region_issues_tokens_and_serves_pulls
    - e2e/cluster/test_regions.py::test_region_without_quorum_marks_reads_stale_and_recovers

- text: >-
    Rules hold across regions: access control, immutable tags, quotas, where layers may be stored, and blocks on
    unsigned or vulnerable images.
  tests:
    - e2e/cluster/test_access.py::test_the_request_after_a_revocation_is_refused_in_every_region
    - e2e/lifecycle/test_rules.py::test_exactly_one_region_wins_each_race_for_an_immutable_tag
    - e2e/lifecycle/test_rules.py::test_parallel_pushes_never_exceed_a_quota
    - e2e/cluster/test_policy.py::test_residency_rule_keeps_blobs_out_of_a_region
    - e2e/security/test_admission.py::test_policy_and_deleted_signature_block_at_once
    - e2e/security/test_admission.py::test_imported_advisory_blocks_at_once

- text: >-
    Mistakes can be undone. One command rolls a team's tags back to an earlier time, and restores images that were
    deleted in the last 14 days.
  tests:
    - node/features/content/history/test_rollback.py::test_glob_restores_created_moved_and_deleted_tags
    - node/features/content/history/test_rollback.py::test_rollback_restores_a_deleted_manifest
    - e2e/cluster/test_events.py::test_rollback_near_the_size_limit_reaches_every_region_as_one_entry
    - claims/test_defaults.py::test_defaults_have_the_stated_values

- text: It also has projects, single sign-on, an audit trail, retention, webhooks, a pull-through cache and mirrors.
  tests:
    - clients/test_onboarding.py::test_lead_follows_the_guide_alone
    - identity/test_keycloak.py::test_code_flow_follows_changes_to_the_user
    - node/api/test_token.py::test_logins_pulls_and_denials_are_audited
    - e2e/lifecycle/test_retention.py::test_last_pull_rule_sees_other_regions_and_waits_for_a_lost_one
    - e2e/lifecycle/test_webhooks.py::test_receiver_gets_every_event_in_order_across_leader_kills_and_its_own_downtime
    - e2e/upstreams/test_regions.py::test_thirty_clients_cause_one_download_per_layer
    - e2e/lifecycle/test_mirrors.py::test_leader_kills_and_an_outage_lose_no_image_and_no_deletion

- text: >-
    You need Linux, Python 3.11 to 3.14 with its venv module, and make (on Debian, sudo apt install python3 python3-venv
    make).
  tests:
    - e2e/cli/test_python_versions.py::test_cluster_runs_the_demo_describes_its_api_and_scans

- text: >-
    While make up is running, push an image to one region and pull it from the other two:
  tests:
    - test_smoke.py::test_image_pushed_in_one_region_is_pulled_from_the_others

- text: >-
    Your own clients can use these addresses over plain HTTP, and need no login unless you run AUTH=required make up.
  tests:
    - e2e/cli/test_local.py::test_access_is_set_up_once_and_follows_auth

- text: The web console shows which regions store each image, and updates live.
  tests:
    - e2e/console/test_browser.py::test_image_is_found_and_arrives_in_other_regions

- text: The tutorial continues from here.
  exempt: link

- text: >-
    Meridian 1.0.0rc1 is a release candidate. It has never served production traffic, and no cluster has spanned several
    machines.
  exempt: not tried

- text: The results below are from a machine with two cores, where the distances between regions were emulated.
  measurements:
    - file: bench/RESULTS.md
      quote: "All benchmarks ran on a single 2-core machine that servers and clients shared. Regions are emulated"

- text: >-
    Clients | The OCI conformance suite, Docker, BuildKit, containerd, the kubelet, Podman, Buildah, skopeo, crane,
    ORAS, Helm, cosign and Ollama.
  tests:
    - clients/test_conformance.py::test_oci_conformance_suite_passes
    - deploy/clients/test_dockerd.py::test_robot_pushes_and_pulls_and_anonymous_client_does_neither
    - deploy/clients/test_buildkit.py::test_two_platforms_are_pushed_with_provenance
    - clients/engines/test_containerd.py::test_push_and_pull_of_all_platforms
    - deploy/clients/test_pull_secret.py::test_login_file_works_as_pull_secret
    - clients/engines/test_podman.py::test_login_push_pull_push_again_and_logout
    - clients/engines/test_buildah.py::test_build_push_and_create_container_from_image
    - clients/test_skopeo.py::test_pulled_image_is_identical_to_pushed_image
    - clients/test_crane.py::test_push_and_pull_of_all_platforms
    - clients/artifacts/test_oras.py::test_push_and_pull
    - clients/artifacts/test_helm.py::test_push_and_pull_of_a_chart
    - e2e/security/test_cosign.py::test_blocked_image_is_signed_and_admitted
    - clients/artifacts/test_ollama.py::test_push_and_pull

- text: The console in Chromium.
  tests:
    - e2e/console/test_browser.py::test_image_is_found_and_arrives_in_other_regions

- text: Docker's containerd image store, other browsers, and the CLI on real macOS or Windows.
  exempt: not tried

- text: Faults | Kills, partitions, simulated power loss, full disks, hung processes, store outages and wrong clocks.
  tests:
    - chaos/crash/test_cluster.py::test_acknowledged_writes_survive_outage_in_every_region
    - chaos/crash/test_single.py::test_acknowledged_writes_survive_crashes
    - e2e/health/test_full_disks.py::test_one_disk_and_then_every_disk_is_full
    - e2e/health/test_hung_processes.py::test_hung_metadata_server_replicator_and_gateway
    - e2e/health/test_store_outage.py::test_bucket_hangs_and_then_dies
    - e2e/membership/test_wrong_clock.py::test_wrong_clock_of_the_leader_does_not_reach_the_log

- text: Client histories under faults are checked for linearizability.
  tests:
    - chaos/histories/test_runs.py::test_history_is_linearizable_under_faults

- text: A five-node cluster passed an hour of mixed workloads and faults.
  measurements:
    - file: docs/development/testing.md
      quote: "seed 4 passed an hour on the embedded Raft with 44,189 calls"

- text: A real WAN, real hardware failures, and runs that last for days.
  exempt: not tried

- text: Operations | A backup, a rolling upgrade from 0.10, and a move of the log to etcd, each under load.
  tests:
    - e2e/cluster/test_backup.py::test_back_up_under_load_destroy_every_node_and_restore
    - e2e/membership/test_upgrade_from_previous_release.py::test_releases_work_together_and_new_features_wait_for_the_last_member
    - etcd/test_migration.py::test_pulls_are_served_throughout_and_all_counters_keep_increasing

- text: Restoring a backup, and replacing a member.
  tests:
    - e2e/cluster/test_backup.py::test_back_up_under_load_destroy_every_node_and_restore
    - e2e/cluster/test_enrollment.py::test_standalone_node_grows_into_a_cluster_that_rotates_its_ca_and_replaces_a_member

- text: DNS failover with PowerDNS.
  tests:
    - chaos/lab/test_nameservers.py::test_clients_reach_nearest_region_move_and_return

- text: Failover with Route 53.
  exempt: not tried

- text: Scale | 12 nodes, a million manifests without their layers, and 1,000 projects, each in a separate run.
  measurements:
    - file: bench/results/scale.md
      quote: "| 12x500 | 3x10000 | 3x1000000 |"
    - file: bench/results/projects.md
      quote: "1,000 projects"

- text: Terabytes of layers.
  exempt: not tried

- text: Storage | Local disks, SeaweedFS for S3, and emulators of Azure Blob Storage and Google Cloud Storage.
  tests:
    - chaos/crash/test_single.py::test_acknowledged_writes_survive_crashes
    - clients/test_conformance_s3.py::test_oci_conformance_suite_passes_with_s3_storage
    - deploy/test_cloud_cluster.py::test_region_passes_oci_conformance

- text: Any real cloud store.
  exempt: not tried

- text: >-
    Deployment | The image in Podman, the Helm chart on one Kubernetes node, and the Terraform modules against an
    imitation of AWS.
  tests:
    - deploy/test_image.py::test_image_serves_a_push_without_privileges_and_keeps_it_in_its_volume
    - deploy/test_kubernetes.py::test_upgrade_under_load_loses_nothing
    - deploy/test_aws.py::test_production_example_applies_and_is_destroyed

- text: Running behind nginx and HAProxy, and alerts in Prometheus.
  tests:
    - e2e/node/test_load_balancers.py::test_documented_configuration_works
    - deploy/test_dashboards.py::test_dashboards_have_data_and_alerts_follow_the_cluster

- text: Real AWS, several Kubernetes clusters, Compose, Grafana, ARM, and any Linux other than Debian.
  exempt: not tried

- text: Logins | Keycloak, OpenLDAP and Kubernetes service accounts.
  tests:
    - identity/test_keycloak.py::test_code_flow_follows_changes_to_the_user
    - e2e/identity/test_slapd.py::test_access_to_a_node_follows_the_directory
    - identity/test_kubernetes.py::test_service_account_logs_in

- text: Hosted identity providers, and real GitHub or GitLab jobs.
  exempt: not tried

- text: Other registries | Caching, importing from and mirroring to distribution and zot.
  tests:
    - e2e/upstreams/test_regions.py::test_containerd_podman_and_crane_pull_through
    - e2e/cli/test_import.py::test_an_import_is_killed_twice_and_resumed
    - e2e/lifecycle/test_mirrors.py::test_cosign_verifies_in_distribution_and_the_command_shows_the_mirrors
    - e2e/lifecycle/test_mirrors.py::test_cosign_verifies_in_zot

- text: Importing from an imitation of Harbor.
  tests:
    - node/features/registries/harbor/test_import.py::test_settings_become_resources_that_apply_accepts

- text: Docker Hub, ECR and real Harbor.
  exempt: not tried

- text: >-
    Security | Attacks on access control, denial-of-service attacks, and scans with snapshots of the OSV advisories.
  tests:
    - node/api/test_attacks.py::test_forged_tokens_are_refused_and_nothing_is_fetched
    - node/api/test_project_isolation.py::test_no_operation_reads_or_changes_another_project
    - chaos/test_dos.py::test_node_withstands_attack
    - security/test_advisories.py::test_findings_equal_those_of_osv_scanner

- text: An external audit, and the live OSV feeds.
  exempt: not tried

- text: >-
    With round trips of 80 to 220 ms, pushing a small image in one region and pulling it in another took about 2 s,
    against 3 to 7 s with zot or distribution.
  measurements:
    - file: bench/RESULTS.md
      quote: "| push in eu, pull in ap | 2.26 | 3.33 | 3.72 | 3.13 |"
    - file: bench/RESULTS.md
      quote: "| push in ap, pull in us | 1.93 | 6.85 | 6.85 | 6.64 |"

- text: The benchmark results also list the goals that Meridian misses.
  measurements:
    - file: bench/RESULTS.md
      quote: "## Missed goals"

- text: >-
    You can measure a failover yourself: .venv/bin/meridian drill run leader-loss kills the leader's region while
    clients push and pull.
  tests:
    - e2e/drills/test_drill_command.py::test_reported_recovery_times_agree_with_an_independent_probe

- text: This chart is from a run in which clients did not cache DNS answers.
  measurements:
    - file: docs/reference/drills.md
      quote: "| `leader-loss` | 1.3 s | 7.0 s |"
    - file: docs/images/drill-timeline.svg
      quote: "kill eu: rerouted +1.0 s"

- text: With a TTL of 10 s, pulls recovered after 11.6 s and pushes after 12.7 s.
  measurements:
    - file: docs/reference/drills.md
      quote: "| `leader-loss` | 11.6 s | 12.7 s |"

- text: Writes cross the WAN. A write takes up to three round trips between regions.
  measurements:
    - file: bench/results/wan.md
      quote: "its lower bound is the sum of three round trips"
    - file: bench/results/wan.md
      quote: "| ap | us | 538 | 520 |"

- text: Writes paused for 3 to 6 s when a region crashed, and some had to be retried.
  measurements:
    - file: bench/results/leases.md
      quote: "| 3.01 | **3.09** |"
    - file: bench/results/leases.md
      quote: "| 3.75 | **6.18** | 8.6 | **0** | **10** |"

- text: A region without a quorum rejects them.
  tests:
    - e2e/cluster/test_regions.py::test_region_without_quorum_marks_reads_stale_and_recovers

- text: A new layer has one copy until it is copied to a second region in the background.
  tests:
    - e2e/cluster/test_blob_safety.py::test_lost_region_keeps_copied_images_and_others_are_repaired_by_a_push
    - claims/test_defaults.py::test_defaults_have_the_stated_values

- text: A durability rule makes the push wait for that copy.
  tests:
    - e2e/cluster/test_durable_push.py::test_acknowledged_push_survives_loss_of_its_region

- text: A region that is cut off serves old tags under old rules, by default for a day, so revocations do not reach it.
  tests:
    - e2e/cluster/test_access.py::test_partitioned_region_issues_tokens_and_serves_pulls
    - node/metadata/test_lease_reads.py::test_data_older_than_the_staleness_limit_is_rejected
    - claims/test_defaults.py::test_defaults_have_the_stated_values

- text: It marks those responses as stale.
  tests:
    - e2e/cluster/test_regions.py::test_region_without_quorum_marks_reads_stale_and_recovers

- text: Restoring a snapshot of a voter's disk can lose acknowledged writes.
  tests:
    - e2e/cluster/test_divergence.py::test_writes_lost_by_a_block_level_rollback_are_detected_and_salvaged

- text: Use Meridian's own backups.
  exempt: advice

- text: >-
    Every member stores all metadata. Residency rules therefore cover only layers, and not tags, manifests or events.
  tests:
    - e2e/cluster/test_events.py::test_regions_and_a_reconnecting_consumer_see_the_same_events_despite_leader_kills
    - e2e/cluster/test_policy.py::test_residency_rule_keeps_blobs_out_of_a_region

- text: >-
    Project status has the other limitations, the durability guarantees, and a comparison with other registries. The
    threat model has the security risks.
  exempt: link

- text: >-
    The documentation has one short path for each reader: the evaluator, the developer who pushes and pulls, the team
    lead and the operator. Run make docs-serve to browse it as a site.
  exempt: link

- text: >-
    To change the code, read CONTRIBUTING.md and ARCHITECTURE.md. tests/claims lists the evidence for this page, and the
    changelog lists the releases. Meridian is licensed under the Apache License 2.0.
  exempt: link
