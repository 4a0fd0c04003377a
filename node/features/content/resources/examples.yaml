# One example of each kind, which `meridian explain` prints.
AdmissionPolicy:
  name: production
  spec: {repositories: [prod/**], mode: warn, vulnerabilities: {deny_severity: critical, grace_period: 7d}}
AdvisorySource:
  name: pypi
  spec: {url: "https://osv-vulnerabilities.storage.googleapis.com/PyPI/all.zip", interval: 6h}
BackupSchedule:
  name: daily
  spec: {destination: "s3://backups/meridian", interval: 1d, keep: 14, region: eu, passphrase: replace-this-passphrase}
BandwidthLimit:
  name: us-daytime
  spec: {targets: [us], bytes_per_second: 25MB/s, hours: [6, 22], classes: [policy, repair]}
ClusterSettings:
  name: default
  spec: {default_copies: 2, default_quota: {max_bytes: 100GiB}, history: {rollback_window: 30d}}
DrillSchedule:
  name: weekly
  spec: {drill: region-loss, schedule: "0 3 * * 2", time_zone: Europe/Berlin, window: 1h, regions: [eu, us, ap]}
DurabilityRule:
  name: two-regions
  spec: {repositories: ["**"], copies: 2, wait_on_push: true}
ExternalScanner:
  name: trivy
  spec: {repositories: [prod/**], url: "https://trivy.example.com", registry_url: "https://registry.example.com"}
Group:
  name: developers
  spec: {members: ["user:alice", "group:corp/devs"]}
LdapProvider:
  name: directory
  spec:
    url: ldaps://ldap.example.com
    user_base_dn: ou=people,dc=example,dc=com
    group_base_dn: ou=groups,dc=example,dc=com
Mirror:
  name: partner
  spec: {url: "https://partner.example.com", repositories: [prod/**], username: meridian, password: replace-me}
OidcProvider:
  name: company
  spec: {issuer: "https://login.example.com", client_id: meridian, client_secret: replace-me}
Pin:
  name: in-production
  spec:
    repository: team/app
    digest: sha256:44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a
    expires: "2030-01-31T00:00:00Z"
Project:
  name: payments
  spec: {description: The images of the payments team}
Quota:
  name: team
  spec: {max_bytes: 10GiB}
RateLimit:
  name: per-address
  spec: {requests_per_second: 100, per: address}
ReplicationRule:
  name: releases
  spec: {repositories: [team/**], tags: ["v[0-9]*"], regions: [eu, us], deadline: 5m}
ResidencyRule:
  name: eu-only
  spec: {repositories: [payments/**], allowed_regions: [eu]}
RetentionPolicy:
  name: ci-builds
  spec: {repositories: [team/**], tags: [ci-*], keep_last: 10, keep_younger_than: 30d}
Robot:
  name: ci
  spec: {description: The build pipeline, repositories: [team/**]}
Role:
  name: cleaner
  spec: {actions: [list, pull, delete]}
RoleBinding:
  name: team-ci
  spec: {subjects: ["robot:ci"], role: writer, repositories: [team/**]}
TagRule:
  name: releases
  spec: {repositories: [team/**], immutable: [v*], deny: [latest]}
Upstream:
  name: docker-hub
  spec: {url: "https://registry-1.docker.io", prefix: hub, tag_ttl: 5m}
User:
  name: alice
  spec: {description: Alice of the payments team}
VexSource:
  name: vendor
  spec:
    repositories: [vendor/**]
    signers: {keyless: [{issuer: "https://login.example.com", identity: security@example.com}]}
VulnerabilityException:
  name: log4shell
  spec:
    repositories: [team/app]
    vulnerabilities: [CVE-2021-44228]
    owner: alice
    reason: The library is never loaded.
    expires: "2030-01-31T00:00:00Z"
Webhook:
  name: deploy
  spec: {url: "https://deploy.example.com/hook", events: [tag.*], repositories: [team/**], secret: replace-me}
WorkloadIdentity:
  name: github
  spec:
    issuer: https://token.actions.githubusercontent.com
    audience: registry.example.com
    claims: {repository: [example/app]}
