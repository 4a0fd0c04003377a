site_name: Meridian
site_description: One container registry that runs in many regions
site_dir: build/site
strict: true

theme:
  name: material
  font: false # The site loads nothing from the network.
  features:
    - content.code.copy
    - navigation.footer
    - navigation.indexes
    - navigation.sections
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

# Fills in the reference pages for the CLI, the configuration, the metrics, the resource kinds and the API from the code.
hooks:
  - docs/generate.py
exclude_docs: |
  *.py
  __pycache__/

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - admonition
  - attr_list
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

nav:
  - Home: index.md
  - Tutorial: tutorial.md
  - How-to guides:
      - Run a node: how-to/run-a-node.md
      - Set up a cluster: how-to/set-up-a-cluster.md
      - Run on etcd: how-to/run-on-etcd.md
      - Deploy on AWS: how-to/deploy-on-aws.md
      - Deploy on Kubernetes: how-to/deploy-on-kubernetes.md
      - Run in a container: how-to/run-in-a-container.md
      - Run with systemd: how-to/run-with-systemd.md
      - Production checklist: how-to/production-checklist.md
      - Check a cluster: how-to/check-a-cluster.md
      - Add a member: how-to/add-a-member.md
      - Remove a member: how-to/remove-a-member.md
      - Replace a member: how-to/replace-a-member.md
      - Change a member's address: how-to/change-a-members-address.md
      - Manage certificates: how-to/manage-certificates.md
      - Turn on authentication: how-to/turn-on-authentication.md
      - Log in: how-to/log-in.md
      - Onboard a team: how-to/onboard-a-team.md
      - Grant access: how-to/grant-access.md
      - Robots and personal access tokens: how-to/robots-and-personal-access-tokens.md
      - Set up single sign-on: how-to/set-up-single-sign-on.md
      - Use an LDAP directory: how-to/use-an-ldap-directory.md
      - Log in from GitHub Actions: how-to/log-in-from-github-actions.md
      - Log in from GitLab CI: how-to/log-in-from-gitlab-ci.md
      - Log in from Kubernetes: how-to/log-in-from-kubernetes.md
      - Limit request rates: how-to/limit-request-rates.md
      - Use the web console: how-to/use-the-console.md
      - Push and pull: how-to/push-and-pull.md
      - Cache another registry: how-to/cache-another-registry.md
      - Move from another registry: how-to/move-from-another-registry.md
      - Move from Harbor: how-to/move-from-harbor.md
      - Import a registry: how-to/import-a-registry.md
      - Drain a region: how-to/drain-a-region.md
      - Upgrade a cluster: how-to/upgrade.md
      - Manage resources: how-to/manage-resources.md
      - Follow events: how-to/follow-events.md
      - Send webhooks: how-to/send-webhooks.md
      - Mirror to another registry: how-to/mirror-to-another-registry.md
      - Audit a cluster: how-to/audit.md
      - Detect unusual activity: how-to/detect-unusual-activity.md
      - Describe, rename and delete repositories: how-to/manage-repositories.md
      - Roll back tags: how-to/roll-back-tags.md
      - Remove old images: how-to/remove-old-images.md
      - Protect tags: how-to/protect-tags.md
      - Set quotas: how-to/set-quotas.md
      - Report usage: how-to/report-usage.md
      - Promote images: how-to/promote-images.md
      - Load advisories: how-to/load-advisories.md
      - Scan images: how-to/scan-images.md
      - Enforce admission policies: how-to/enforce-admission-policies.md
      - Move the leader: how-to/move-the-leader.md
      - Run behind a load balancer: how-to/run-behind-a-load-balancer.md
      - Use an outbound proxy: how-to/use-an-outbound-proxy.md
      - Set up DNS: how-to/set-up-dns.md
      - Run a failover drill: how-to/run-a-drill.md
      - Store blobs in S3: how-to/store-blobs-in-s3.md
      - Store blobs in Azure or Google Cloud: how-to/store-blobs-in-azure-or-gcs.md
      - Inspect replication: how-to/inspect-replication.md
      - Set a replication policy: how-to/set-a-replication-policy.md
      - Make pushes durable: how-to/make-pushes-durable.md
      - Manage disk space: how-to/manage-disk-space.md
      - Monitor a cluster: how-to/monitor.md
      - Trace requests: how-to/trace-requests.md
      - Back up and restore: how-to/back-up.md
      - Troubleshoot: how-to/troubleshoot.md
      - Diagnose slow writes and stale reads: how-to/diagnose-leases.md
      - Repair blobs: how-to/repair-blobs.md
      - Recover a node: how-to/recover-a-node.md
      - Recover a store: how-to/recover-a-store.md
      - Recover from a lost region: how-to/recover-from-a-lost-region.md
      - Recover from quorum loss: how-to/recover-from-quorum-loss.md
  - Reference:
      - Project status: reference/status.md
      - Command line: reference/cli.md
      - Configuration: reference/configuration.md
      - Resources: reference/resources.md
      - Replication policy: reference/replication-policy.md
      - Events: reference/events.md
      - Fair shares: reference/fair-shares.md
      - Other registries: reference/other-registries.md
      - Audit records: reference/audit.md
      - Signature formats: reference/signature-formats.md
      - HTTP API: reference/http-api.md
      - Differences from Distribution: reference/differences-from-distribution.md
      - Management API: reference/management-api.md
      - Scanner coverage: reference/scanner-coverage.md
      - Drills: reference/drills.md
      - Health checks: reference/health-checks.md
      - Metrics: reference/metrics.md
      - Alerts: reference/alerts.md
      - Logs: reference/logs.md
      - Data directory: reference/data-directory.md
      - Glossary: glossary.md
  - Explanation:
      - Architecture: explanation/architecture.md
      - Consistency: explanation/consistency.md
      - Write intents: explanation/write-intents.md
      - The embedded Raft: explanation/embedded-raft.md
      - The log on etcd: explanation/etcd.md
      - Clocks: explanation/clocks.md
      - Membership: explanation/membership.md
      - Replication: explanation/replication.md
      - Storage: explanation/storage.md
      - Management: explanation/management.md
      - Access control: explanation/access-control.md
      - Checks on content: explanation/content-checks.md
      - Scanning and admission: explanation/scanning.md
      - Encryption at rest: explanation/encryption-at-rest.md
      - Sizing: explanation/sizing.md
      - Capacity: explanation/capacity.md
      - Upgrades: explanation/upgrades.md
      - Denial-of-service protection: explanation/dos-protection.md
  - Development:
      - Add a feature: development/add-a-feature.md
      - Testing: development/testing.md
      - WAN lab: development/wan-lab.md
      - Design decisions:
          - decisions/index.md
          - decisions/0001-proposer-id-is-a-log-index.md
          - decisions/0002-no-fsync-for-uploads-in-progress.md
          - decisions/0003-sync-then-apply-then-acknowledge.md
          - decisions/0004-referenced-blobs-cannot-be-deleted.md
          - decisions/0005-grpc-between-processes.md
          - decisions/0006-http-statuses-for-unspecified-cases.md
          - decisions/0007-wal-records-store-the-synced-length.md
          - decisions/0008-custom-http-server-on-llhttp.md
          - decisions/0009-snapshots-use-sqlite-online-backup.md
          - decisions/0010-blob-transfer-over-http.md
          - decisions/0011-raft-on-pysyncobj.md
          - decisions/0012-wan-emulation-in-user-space.md
          - decisions/0013-replicator-process.md
          - decisions/0014-part-digests-in-the-log.md
          - decisions/0015-inventory-gossip.md
          - decisions/0016-read-leases.md
          - decisions/0017-declarative-replication-policy.md
          - decisions/0018-fork-server.md
          - decisions/0019-scrub-and-repair.md
          - decisions/0020-online-garbage-collection.md
          - decisions/0021-s3-object-layout.md
          - decisions/0022-durable-pushes.md
          - decisions/0023-prefetch-and-cache-eviction.md
          - decisions/0024-maintenance-process.md
          - decisions/0025-pull-fast-path.md
          - decisions/0026-ledbat-for-repairs.md
          - decisions/0027-unix-socket-ipc.md
          - decisions/0028-commit-counter-and-fewer-messages.md
          - decisions/0029-test-tiers-layout-and-vocabulary.md
          - decisions/0030-cluster-versions.md
          - decisions/0031-resources-events-and-controllers.md
          - decisions/0032-tags-stay-pullable.md
          - decisions/0033-repeated-upload-requests.md
          - decisions/0034-accept-what-is-unambiguous.md
          - decisions/0035-trusted-proxies.md
          - decisions/0036-membership-in-the-log.md
          - decisions/0037-permissions-per-request.md
          - decisions/0038-credentials-in-their-owner.md
          - decisions/0039-a-key-is-its-own-refresh-token.md
          - decisions/0040-external-groups-in-the-log.md
          - decisions/0041-login-throttling.md
          - decisions/0042-unattended-deployment.md
          - decisions/0043-drills.md
          - decisions/0044-web-console.md
          - decisions/0045-rules-are-enforced-in-apply.md
          - decisions/0046-retention-plans-and-checks-again.md
          - decisions/0047-webhooks-follow-the-event-table.md
          - decisions/0048-verdicts-from-replicated-results.md
          - decisions/0049-unusual-activity-by-own-maximum.md
          - decisions/0050-etcd-as-a-second-engine.md
          - decisions/0051-small-blobs-are-fetched-in-stripes.md
          - decisions/0052-upstream-content-enters-as-a-push.md
          - decisions/0053-deletion-needs-a-record.md
          - decisions/0054-attachments-are-exempt-by-content.md
          - decisions/0055-the-majoritys-time.md
          - decisions/0056-processes-wait-on-a-watch.md
          - decisions/0057-a-feature-is-one-package.md
          - decisions/0058-work-follows-changes.md
          - decisions/0059-one-table-of-health-checks.md
          - decisions/0060-a-member-repairs-its-database.md
          - decisions/0061-a-project-is-a-namespace-of-resources.md
          - decisions/0062-write-intents.md
          - decisions/0063-the-wait-for-old-leases-counts-from-the-votes.md
          - decisions/0064-the-guard-holds-through-a-proxy.md
          - decisions/0065-one-cataloger-for-the-cluster.md
          - decisions/0066-renaming-and-deleting-repositories.md
          - decisions/0067-drills-from-the-console.md
