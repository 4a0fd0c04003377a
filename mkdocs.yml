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
  - Build, push and run:
      - how-to/push-and-pull.md
      - how-to/log-in.md
      - how-to/run-on-kubernetes.md
      - how-to/scan-images.md
      - how-to/stop-a-bad-image.md
      - how-to/manage-repositories.md
  - Evaluate:
      - tutorial.md
      - explanation/how-it-works.md
      - reference/status.md
      - explanation/capacity.md
  - Lead a team:
      - how-to/onboard-a-team.md
      - how-to/log-in-from-ci.md
      - how-to/release-images.md
      - how-to/remove-old-images.md
  - Operate:
      - how-to/choose-a-topology.md
      - how-to/set-up-a-cluster.md
      - how-to/turn-on-authentication.md
      - how-to/back-up.md
      - how-to/monitor.md
      - how-to/production-checklist.md
  - More guides:
      - For teams:
          - how-to/use-the-console.md
          - how-to/robots-and-personal-access-tokens.md
          - how-to/enforce-admission-policies.md
          - how-to/send-webhooks.md
      - Deploy:
          - how-to/run-a-node.md
          - how-to/deploy-on-aws.md
          - how-to/deploy-on-kubernetes.md
      - Connect:
          - how-to/store-blobs-in-a-bucket.md
          - how-to/run-behind-a-load-balancer.md
          - how-to/set-up-dns.md
          - how-to/use-an-outbound-proxy.md
          - how-to/run-on-etcd.md
          - how-to/set-up-single-sign-on.md
      - Configure:
          - how-to/manage-resources.md
          - how-to/keep-configuration-in-git.md
          - how-to/grant-access.md
          - how-to/set-a-replication-policy.md
          - how-to/set-quotas.md
          - how-to/load-advisories.md
          - how-to/audit.md
      - Use other registries:
          - how-to/import-a-registry.md
          - how-to/move-from-harbor.md
          - how-to/cache-another-registry.md
          - how-to/mirror-to-another-registry.md
      - Maintain:
          - how-to/manage-members.md
          - how-to/manage-certificates.md
          - how-to/manage-disk-space.md
          - how-to/upgrade.md
          - how-to/convert-from-rc1.md
          - how-to/run-a-drill.md
          - how-to/schedule-drills.md
      - Recover:
          - how-to/troubleshoot.md
          - how-to/recover-a-node.md
          - how-to/repair-blobs.md
          - how-to/recover-a-cluster.md
  - Look something up:
      - Reference:
          - reference/cli.md
          - reference/configuration.md
          - reference/resources.md
          - reference/replication-policy.md
          - reference/http-api.md
          - reference/management-api.md
          - reference/events.md
          - reference/audit.md
          - reference/health-checks.md
          - reference/metrics.md
          - reference/alerts.md
          - reference/logs.md
          - reference/drills.md
          - reference/warming.md
          - reference/transfers.md
          - reference/data-directory.md
          - reference/fair-shares.md
          - reference/scanner-coverage.md
          - reference/signature-formats.md
          - reference/other-registries.md
          - reference/differences-from-distribution.md
          - reference/compatibility.md
          - glossary.md
      - Background:
          - explanation/consistency.md
          - explanation/access-control.md
          - explanation/encryption-at-rest.md
  - For contributors:
      - contributing/index.md
      - Development:
          - contributing/add-a-feature.md
          - contributing/testing.md
          - contributing/invariants.md
          - contributing/terms.md
          - contributing/wan-lab.md
          - contributing/release.md
      - Internals:
          - contributing/internals/processes.md
          - contributing/internals/consistency.md
          - contributing/internals/replication.md
          - contributing/internals/storage.md
          - contributing/internals/log-engines.md
          - contributing/internals/membership.md
          - contributing/internals/upgrades.md
          - contributing/internals/clocks.md
          - contributing/internals/content-checks.md
          - contributing/internals/scanning.md
          - contributing/internals/overload.md
          - contributing/internals/dos-protection.md
      - Design decisions:
          - contributing/decisions/index.md
          - contributing/decisions/log.md
          - contributing/decisions/blobs.md
          - contributing/decisions/processes.md
          - contributing/decisions/policies.md
