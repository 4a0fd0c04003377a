# The evidence for each sentence of SECURITY.md. test_evidence.py describes the format.

- text: >-
    Report vulnerabilities privately, with "Report a vulnerability" on the repository's Security page. Do not open a
    public issue. Include the version, the access that an attacker needs, and the steps to reproduce the problem.
  exempt: policy

- text: >-
    We aim to respond within three working days, and to publish a fix within 30 days. We credit the reporter unless they
    prefer otherwise. Only the latest version receives fixes. We also treat it as a vulnerability if a client's input
    can cause a 5xx response, or can make a node use unbounded memory, disk space or time.
  exempt: policy

- text: >-
    This model covers images, tags, the names of private repositories, credentials, the configuration, the audit trail
    and availability. It assumes auth.mode = "rbac" and TLS on every member.
  exempt: assumption

- text: Meridian has had no external audit.
  exempt: not tried

- text: Access control explains the mechanisms, and tests/claims names the tests of each defense.
  exempt: link

- text: A client, or a thief of its credentials | It has only what its role bindings grant.
  tests:
    - node/api/test_permissions.py::test_every_registry_route_admits_exactly_the_expected_clients
    - node/api/test_permissions.py::test_every_operation_admits_exactly_the_expected_clients

- text: A maintainer | It controls its own project, and cannot read or change another without a grant.
  tests:
    - clients/test_onboarding.py::test_lead_follows_the_guide_alone
    - node/api/test_project_isolation.py::test_no_operation_reads_or_changes_another_project
    - node/api/test_project_isolation.py::test_each_kind_is_confined_to_the_own_project

- text: A principal with the action drill | It can take a region out of service, with faults that expire.
  tests:
    - node/features/identity/access/test_drill_action.py::test_only_a_grant_on_all_repositories_allows_drills
    - e2e/drills/test_drill_command.py::test_live_cluster_heals_when_the_fault_of_a_killed_runner_expires

- text: An identity provider | It decides who its own users, groups and workloads are.
  tests:
    - identity/test_keycloak.py::test_code_flow_follows_changes_to_the_user
    - identity/test_kubernetes.py::test_service_account_logs_in

- text: A proxy in http.trusted_proxies | It reports the addresses of clients.
  tests:
    - e2e/node/test_load_balancers.py::test_documented_configuration_works
    - node/http/test_server_proxies.py::test_address_and_host_are_believed_only_from_a_trusted_proxy

- text: A client of listen.admin | It reads status and metrics without authentication or TLS, and can change nothing.
  tests:
    - node/api/test_admin.py::test_admin_address_is_read_only

- text: >-
    A principal with the action manage, the node's user, root, and every member | They are trusted with the whole
    cluster.
  exempt: assumption

- text: Guessing passwords | Local passwords have at least 12 characters, and there is no default account.
  tests:
    - node/features/identity/access/test_sessions.py::test_a_password_needs_twelve_characters
    - node/features/identity/access/test_controllers.py::test_no_account_exists_without_an_initial_password
    - node/config/test_loader.py::test_initial_password_is_the_first_line_of_its_file

- text: Failures are throttled per address and name, so an attacker elsewhere cannot lock a user out.
  tests:
    - node/auth/test_throttle.py::test_guesses_at_one_user_lock_out_nobody_else
    - node/auth/test_throttle.py::test_an_address_that_guesses_at_many_users_is_throttled

- text: >-
    Discovering names | An unknown user gets the same response as a wrong password, and a hidden repository the same as
    a missing one.
  tests:
    - node/auth/test_throttle.py::test_an_unknown_user_takes_the_same_work
    - node/api/test_attacks.py::test_a_hidden_repository_looks_like_an_absent_one

- text: Listings and events omit hidden repositories.
  tests:
    - node/features/identity/access/test_visibility.py::test_pages_of_repositories_skip_hidden_names
    - node/features/identity/access/test_visibility.py::test_events_of_hidden_repositories_are_left_out

- text: Forging a token | Only ES256 with the cluster's own keys is accepted, and no key or URL in a token is used.
  tests:
    - node/api/test_attacks.py::test_forged_tokens_are_refused_and_nothing_is_fetched

- text: Using a revoked credential | Every connected region refuses the next request.
  tests:
    - e2e/cluster/test_access.py::test_the_request_after_a_revocation_is_refused_in_every_region

- text: A new account with an old name revives no token.
  tests:
    - node/features/identity/access/test_keys.py::test_credentials_survive_apply_but_not_deletion

- text: An account cannot prevent its revocation by changing its credentials continuously.
  tests:
    - node/features/identity/access/test_contested_revocation.py::test_an_administrator_revokes_a_user_who_keeps_creating_tokens
    - node/features/identity/access/test_contested_revocation.py::test_a_maintainer_revokes_a_robot_while_keys_keep_changing

- text: >-
    Reading a blob by its digest | A blob is served only from repositories that contain it, and a mount needs pull on
    the source.
  tests:
    - node/api/test_attacks.py::test_a_digest_gives_no_access_to_another_repository
    - node/api/test_attacks.py::test_a_mount_needs_pull_on_the_source_in_the_token

- text: A cache shares only the blobs that its upstream delivered.
  tests:
    - node/content/test_bypasses.py::test_upstream_unlocks_only_the_blobs_that_it_delivered

- text: Escalating privileges | A maintainer can grant only what it has, and its robots' keys inherit its limits.
  tests:
    - node/features/identity/access/test_delegation.py::test_a_maintainer_cannot_create_anything_wider
    - node/features/identity/access/test_delegation.py::test_rights_that_a_maintainer_lacks_cannot_be_granted
    - node/features/identity/access/test_delegation_limits.py::test_a_role_from_an_administrator_does_not_reach_the_maintainer
    - node/features/identity/access/test_delegation_limits.py::test_a_deny_rule_follows_the_maintainer
    - node/features/identity/access/test_delegation_limits.py::test_a_key_has_the_limits_of_the_token_that_created_it

- text: A personal access token cannot create another one.
  tests:
    - node/features/identity/access/test_keys.py::test_a_personal_token_cannot_escape_its_limits
    - node/features/identity/access/test_keys.py::test_an_unlimited_personal_token_cannot_create_another

- text: >-
    A project cannot weaken cluster-wide admission, immutability, residency or durability rules, or remove what a
    cluster-wide retention policy keeps.
  tests:
    - node/api/test_project_isolation.py::test_own_resources_do_not_weaken_cluster_wide_rules
    - node/features/security/admission/test_projects.py::test_exception_counts_only_if_the_cluster_wide_policy_allows_it
    - node/features/placement/replication/test_projects.py::test_rule_gains_no_priority_no_deadline_and_no_denied_region
    - node/features/placement/replication/test_projects.py::test_durability_can_only_gain_copies
    - node/features/lifecycle/retention/test_projects.py::test_cluster_wide_policy_keeps_its_tags_and_untagged_images

- text: Taking over an external user | A name is tied to the provider's id for the user.
  tests:
    - node/auth/providers/test_sessions.py::test_a_name_cannot_be_taken_over_by_another_account

- text: OIDC uses PKCE and a nonce.
  tests:
    - node/auth/providers/test_oidc.py::test_code_flow

- text: With several issuers, a code is redeemed only if iss or the redirect URI identifies its provider.
  tests:
    - node/console/test_hostile_requests.py::test_a_provider_does_not_get_the_code_of_one_that_sends_no_iss
    - node/features/identity/access/cli/test_login.py::test_browser_login_refuses_the_code_of_a_provider_that_sends_no_iss

- text: LDAP requires TLS, and refuses empty passwords.
  tests:
    - node/auth/providers/test_ldap.py::test_no_password_is_sent_without_tls
    - e2e/identity/test_slapd.py::test_refused_logins_have_the_same_message

- text: >-
    Logging in from a stranger's CI job | The token's issuer, audience and claims must match, and a rule for GitHub or
    gitlab.com must name the owner.
  tests:
    - node/auth/providers/test_workloads.py::test_forged_tokens_are_refused
    - node/auth/providers/test_workloads.py::test_every_claim_must_match
    - node/auth/providers/test_provider_kinds.py::test_unsafe_specs_are_refused

- text: A project can use only registered issuers.
  tests:
    - node/auth/providers/test_project_workloads.py::test_logins_last_as_long_as_the_registration
    - node/auth/providers/test_project_workloads.py::test_a_project_supplies_no_key_or_url

- text: >-
    Reaching internal services | URLs in resources cannot reach private, loopback or link-local addresses unless the
    node allows them.
  tests:
    - node/test_outbound.py::test_addresses_that_are_not_public_are_refused
    - node/test_outbound.py::test_no_spelling_of_loopback_is_reached
    - node/auth/providers/test_oidc.py::test_loopback_is_refused_by_default
    - e2e/upstreams/test_cache.py::test_private_addresses_are_refused_and_shown
    - node/features/registries/distribution/test_credentials.py::test_redirect_to_a_private_address_is_refused

- text: Projects have a separate list, which is empty by default.
  tests:
    - node/api/test_project_isolation.py::test_no_url_of_a_project_reaches_a_private_address
    - node/features/lifecycle/webhooks/test_projects.py::test_networks_of_administrators_are_refused

- text: The node also checks each host before it asks an outbound proxy, with some limits.
  tests:
    - node/network/test_guard.py::test_the_proxy_is_never_asked_for_an_internal_host
    - node/network/test_guard.py::test_only_listed_names_are_resolved_by_the_proxy_for_a_project

- text: Stealing stored secrets | The log has only hashes of passwords (Argon2id), access keys and join tokens.
  tests:
    - node/auth/test_authenticator.py::test_passwords_are_hashed_with_argon2id
    - node/auth/test_authenticator.py::test_no_secret_is_logged_stored_or_returned
    - node/features/operations/enrollment/test_enrollment.py::test_state_has_neither_the_secret_nor_the_ca_key

- text: Signing keys, the CA's key and secret fields enter it encrypted, and the API returns no secret field.
  tests:
    - e2e/cluster/test_access.py::test_no_secret_reaches_the_files_of_a_node
    - node/features/operations/enrollment/test_enrollment.py::test_state_has_neither_the_secret_nor_the_ca_key
    - node/resources/test_secrets.py::test_secret_and_key_are_not_in_the_log_or_the_state
    - node/resources/test_secrets.py::test_secret_is_in_no_response_event_or_log_record

- text: Only the node's user can read the encryption keys or use the management socket.
  tests:
    - node/resources/test_keys.py::test_key_reaches_every_member_before_it_is_recorded
    - node/supervisor/test_handles.py::test_management_socket_is_private_in_a_directory_that_was_open

- text: Credentials for another registry go only to it and its token service.
  tests:
    - node/features/registries/distribution/test_credentials.py::test_redirect_to_another_origin_drops_the_credentials
    - node/features/registries/distribution/test_credentials.py::test_token_service_on_another_host_must_be_listed

- text: >-
    Attacking the console | Values are escaped, and the Content-Security-Policy forbids framing and scripts without the
    response's nonce.
  tests:
    - e2e/console/test_browser.py::test_script_in_content_is_shown_as_text
    - e2e/console/test_browser.py::test_policy_blocks_scripts_without_the_nonce
    - node/console/test_pages.py::test_odd_parameters_are_refused_or_escaped

- text: Forms from other origins are refused.
  tests:
    - node/console/test_session.py::test_every_form_refuses_forged_requests
    - e2e/console/test_browser.py::test_form_on_another_origin_cannot_post

- text: Cookies are HttpOnly and, over HTTPS, Secure.
  tests:
    - node/console/test_session.py::test_cookie_attributes

- text: The APIs ignore cookies.
  tests:
    - node/console/test_session.py::test_the_apis_ignore_the_cookies_of_a_session

- text: Supplying wrong bytes | Content is stored only if it matches its digest.
  tests:
    - node/api/oci/test_manifests.py::test_digest_mismatch_returns_400
    - node/api/oci/test_uploads.py::test_digest_mismatch_discards_upload
    - e2e/upstreams/test_cache.py::test_wrong_layer_is_neither_served_nor_stored

- text: Bytes from other members are verified before a client receives them.
  tests:
    - node/multiregion/test_sources.py::test_corrupt_data_from_only_source_never_reaches_client

- text: An upstream's layer is streamed as it arrives, but a response with wrong bytes never completes.
  tests:
    - e2e/upstreams/test_cache.py::test_response_with_wrong_bytes_never_completes

- text: >-
    Attacking the scanner | Layers and SBOMs are parsed in separate processes with limits on time, memory and file size.
  tests:
    - node/features/security/inspection/test_sandbox.py::test_time_limit_ends_a_call_whose_input_is_blocked
    - node/features/security/inspection/test_sandbox.py::test_memory_limit
    - node/features/security/inspection/test_sandbox.py::test_file_size_limit

- text: A layer's paths and links cannot reach the host's files.
  tests:
    - e2e/security/test_hostile_layers.py::test_bombs_fail_with_a_reason_and_paths_stay_in_the_root
    - node/features/security/inspection/packages/test_hostile_layers.py::test_sandbox_needs_little_memory_and_leaves_no_files

- text: >-
    Evading admission | By default, a policy refuses an image until the verification or scan that it needs has
    succeeded.
  tests:
    - node/features/security/admission/test_signatures.py::test_unverified_signature_denies_until_it_has_been_verified
    - node/features/security/admission/test_signatures.py::test_error_in_the_verifier_denies
    - node/features/security/admission/test_vulnerabilities.py::test_what_cannot_be_judged_is_refused_by_default_and_a_failed_scan_always
    - node/features/security/admission/test_vulnerabilities.py::test_unscanned_image

- text: An image gains nothing by posing as a signature or an SBOM, or by reusing another image's signature.
  tests:
    - node/features/security/admission/test_trust.py::test_no_disguise_is_exempt
    - e2e/security/test_cosign.py::test_transplanted_signature_does_not_admit

- text: >-
    Hiding a change | Changes are hash-chained, with signed checkpoints. meridian audit verify names an altered record,
    and compares the members' copies.
  tests:
    - node/features/identity/audit/test_verify.py::test_tampering_with_the_database_is_named
    - node/features/identity/audit/test_verify.py::test_outside_checkpoint_and_key_detect_an_attacker_who_signs_again
    - node/features/identity/audit/test_verify.py::test_members_hashes_are_compared

- text: A flood cannot push out the events of the rollback window.
  tests:
    - node/api/test_fair_shares.py::test_flood_of_events_is_slowed_down_and_erases_no_history

- text: Exhausting a node | Requests, open uploads and slow clients are limited.
  tests:
    - chaos/test_dos.py::test_node_withstands_attack
    - node/api/oci/test_dos.py::test_concurrent_upload_starts_respect_limits
    - node/http/test_server_bounds.py::test_stalled_head_gets_408

- text: One project's flood does not stop another project.
  tests:
    - chaos/test_dos.py::test_hostile_project_does_not_stop_another_project

- text: With a full disk, uploads are refused and pulls continue.
  tests:
    - e2e/health/test_full_disks.py::test_one_disk_and_then_every_disk_is_full

- text: >-
    Posing as a member | Members use mutual TLS with the cluster's CA, and a removed member also loses its open
    connections.
  tests:
    - node/pki/test_shared_key.py::test_node_with_another_key_or_cluster_id_is_refused
    - node/pki/test_peer_verifier.py::test_only_other_members_of_the_cluster_are_accepted
    - consensus/transport/test_membership.py::test_former_member_is_refused_by_every_service
    - e2e/cluster/test_enrollment.py::test_standalone_node_grows_into_a_cluster_that_rotates_its_ca_and_replaces_a_member

- text: A join token works for one node, expires, and pins the CA.
  tests:
    - node/features/operations/enrollment/test_enrollment.py::test_token_works_for_one_key_until_its_member_is_removed
    - node/features/operations/enrollment/test_enrollment.py::test_expired_token_is_refused_and_then_deleted
    - node/features/operations/enrollment/test_enrollment.py::test_secret_is_not_sent_to_a_server_without_a_certificate_from_the_pinned_ca

- text: Replacing a dependency | make up and make test check Python packages against the hashes in lock files.
  tests:
    - claims/test_defaults.py::test_make_installs_packages_with_hashes

- text: The exception is the setuptools with which pip builds pysyncobj.
  exempt: warning

- text: >-
    Revocations cannot reach a partitioned region. A revoked credential can pull there for up to
    registry.max_staleness_seconds, which is one day by default.
  tests:
    - e2e/cluster/test_access.py::test_partitioned_region_issues_tokens_and_serves_pulls
    - node/metadata/test_lease_reads.py::test_data_older_than_the_staleness_limit_is_rejected
    - claims/test_defaults.py::test_defaults_have_the_stated_values

- text: >-
    With several OIDC providers, each must send iss or match redirect URIs exactly. Otherwise a hostile one can take over
    a user's account at another, if the user starts a login with it.
  tests:
    - node/console/test_hostile_requests.py::test_a_provider_does_not_get_the_code_of_another_provider
    - node/console/test_hostile_requests.py::test_a_provider_does_not_get_the_code_of_one_that_sends_no_iss

- text: >-
    A change at an identity provider arrives late: after 15 minutes by default, or after about a day while the provider
    is down.
  tests:
    - node/auth/providers/test_sessions.py::test_a_personal_access_token_follows_the_provider_without_another_login
    - node/auth/providers/test_sessions.py::test_an_outage_suspends_a_token_after_a_day_and_deletes_nothing
    - claims/test_defaults.py::test_defaults_have_the_stated_values

- text: >-
    If the provider issues no refresh tokens, sessions last eight hours, and personal access tokens about seven days.
  tests:
    - node/auth/providers/test_sessions.py::test_a_session_that_cannot_be_checked_ends_after_eight_hours
    - node/auth/providers/test_sessions.py::test_a_token_that_cannot_be_checked_needs_a_login_every_week

- text: Tokens and keys work for any holder, unless a robot is limited to address ranges.
  tests:
    - node/features/identity/access/test_project_accounts.py::test_address_ranges_apply_to_every_kind_of_request

- text: Local users have no second factor, and the initial password works until you change it.
  tests:
    - node/features/identity/access/test_controllers.py::test_the_first_admin_can_log_in_and_stays_deleted

- text: Throttling and rate limits are per node.
  tests:
    - e2e/cluster/test_access.py::test_gateways_of_a_node_share_a_rate_limit

- text: >-
    An attacker with many addresses can guess faster, and one who shares a user's address can block that user's
    password.
  tests:
    - node/auth/test_throttle.py::test_guesses_at_one_user_lock_out_nobody_else

- text: Deleting a maintainer does not revoke the keys that it created.
  tests:
    - node/features/identity/access/test_grants.py::test_deleting_a_user_lifts_no_deny_rule_from_the_keys_that_it_created

- text: Review its robots and role bindings.
  exempt: advice

- text: >-
    One compromised member compromises the cluster. So does an exploit of the scanner, which runs as the node's user.
  exempt: warning

- text: Remove the member with --force, which revokes all sessions.
  tests:
    - e2e/cluster/test_access.py::test_forced_removal_and_restore_keep_accounts_and_revoke_tokens

- text: >-
    Then rotate the CA and the providers' secrets, and review all accounts. Wipe a member's disk after an ordinary
    removal too.
  exempt: advice

- text: Anyone with cluster.ca_key can become a member, even after a removal, until you rotate that key.
  tests:
    - e2e/membership/test_shared_key.py::test_cluster_forms_rotates_its_key_and_changes_its_members
    - node/pki/test_shared_key.py::test_node_with_another_key_or_cluster_id_is_refused

- text: Only a quota limits a project's layers, so set a default_quota.
  exempt: warning

- text: Blobs without a manifest can use twice the quota in addition, and deleted layers 20 times the quota.
  tests:
    - node/content/test_bypasses.py::test_blobs_without_a_manifest_are_limited_to_twice_the_quota
    - node/features/lifecycle/rules/test_deleted_blobs.py::test_loop_of_push_and_delete_is_bounded
    - claims/test_defaults.py::test_defaults_have_the_stated_values

- text: >-
    A hostile project slows others down. On two cores, an attack raised another project's p95 latencies by a factor of
    10 to 17.
  measurements:
    - file: docs/development/testing.md
      quote: "12 for pulls, 10 for pushes and 17 for management requests"

- text: >-
    A scan does not stop a malicious writer, who can remove package metadata, so require signatures. Admission also does
    not hide the layers of a blocked image from a reader who knows their digests.
  exempt: warning

- text: >-
    A VEX attestation withdraws an older statement only once the cluster has verified it. From then on, a writer cannot
    undo that by removing it, or by copying the image without it.
  tests:
    - node/features/security/scanning/test_withdrawals.py::test_withdrawal_survives_its_deletion_and_a_copy_without_it

- text: >-
    An OCI layout without meridian-contents.json does not say which repository had a file. It cannot protect files that
    no named image uses, or layers if the source allowed sparse indexes.
  exempt: warning

- text: An import refuses a repository that only mentions another's content.
  tests:
    - node/features/registries/distribution/test_layout_isolation.py::test_unrecorded_entries_get_no_content_of_other_repositories

- text: Export such a layout again, to a new directory.
  exempt: advice

- text: The tags of cosign, such as sha256-DIGEST.sig, are exempt from tag rules unless a naming rule denies them.
  tests:
    - node/features/lifecycle/rules/test_digest_tags.py::test_only_the_suffixes_of_cosign_are_exempt
    - node/features/lifecycle/rules/test_digest_tags.py::test_a_rule_can_deny_the_exempt_tags_by_name

- text: Do not deploy from them.
  exempt: advice

- text: >-
    Images and metadata are not encrypted at rest. A stolen disk, or a backup without a passphrase, reveals them and the
    password hashes. A purge does not reach backups or mirrors, and a restore undoes later revocations.
  exempt: warning

- text: >-
    Residency rules cover only layers. Manifests, scan results and events, with user names and client addresses, reach
    every region.
  tests:
    - e2e/cluster/test_policy.py::test_residency_rule_keeps_blobs_out_of_a_region
    - e2e/security/test_scans.py::test_denied_region_stores_nothing_and_gives_the_same_verdict
    - e2e/cluster/test_events.py::test_regions_and_a_reconnecting_consumer_see_the_same_events_despite_leader_kills
    - e2e/cluster/test_events.py::test_events_name_the_actor_address_and_region

- text: The audit trail has limits. Records of pulls, logins and denials can be lost to a full disk or a flood.
  tests:
    - node/telemetry/test_audit.py::test_full_disk_drops_and_counts_records_and_damages_no_later_one
    - node/telemetry/test_audit.py::test_floods_stay_within_the_limit_and_displace_only_their_own_category
    - node/telemetry/test_audit.py::test_flood_of_one_principal_is_counted_instead_of_written

- text: >-
    An attacker who controls all members can rewrite the changes, which only a checkpoint or key that you keep elsewhere
    reveals.
  tests:
    - node/features/identity/audit/test_verify.py::test_outside_checkpoint_and_key_detect_an_attacker_who_signs_again

- text: Project status lists the smaller risks.
  exempt: link

- text: auth.mode = "none" is the default, and one such member lets its clients pull, push and delete every image.
  tests:
    - claims/test_defaults.py::test_defaults_have_the_stated_values
    - e2e/cluster/test_regions.py::test_writes_are_immediately_visible_in_all_regions

- text: >-
    A node therefore refuses an address other than loopback unless it has authentication and TLS, or you waive that.
  tests:
    - node/config/test_loader.py::test_error_for_an_invalid_file_names_the_setting
    - node/config/test_loader.py::test_allow_unauthenticated_permits_a_public_address
    - node/config/test_loader.py::test_public_address_with_authentication_needs_tls_or_a_waiver

- text: Any process on that machine can also manage the cluster, including a TCP proxy or a tunnel.
  tests:
    - node/api/management/test_guard.py::test_socket_serves_any_host_and_is_recorded_as_the_actor

- text: The management API rejects remote addresses, proxy headers, and foreign Host and Origin headers.
  tests:
    - node/api/management/test_guard.py::test_foreign_client_is_refused
    - node/api/management/test_guard.py::test_foreign_host_is_refused
    - node/api/management/test_guard.py::test_foreign_origin_is_refused
    - node/api/management/test_guard.py::test_request_through_a_proxy_is_refused
    - node/api/management/test_guard.py::test_refused_request_learns_and_changes_nothing
