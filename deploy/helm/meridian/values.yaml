# The region that this release runs. Give all releases the same values file, and pass this with --set region=eu.
region: ""

# Every region of the cluster. The members of eu are named eu-1, eu-2 and so on, so add and remove them only at the end.
#   eu:
#     members:
#       - address: eu-1.peers.example.com  # The host at which all other members reach its ports 5200 and 5300.
#         role: voter                      # Or learner. This applies when the member first joins.
#         annotations: {}                  # For its peer Service, such as a fixed IP address or a DNS name.
#     config:                              # Like `config` below, for this region only.
#       s3: {bucket: registry-eu, region: eu-central-1}
regions: {}

cluster:
  name: ""  # Required. cluster.id is derived from it, so it must never change.
  caKeySecret: meridian-ca  # An existing Secret whose key ca.key is the same EC private key in all regions.

# Your own etcd cluster, which a new cluster then uses instead of the embedded Raft. The chart does not create one.
# An existing cluster stays on Raft until you run `meridian cluster migrate`.
etcd:
  endpoints: []  # Such as https://etcd-1:2379, nearest first. regions.NAME.config.etcd.endpoints overrides the list.
  prefix: /meridian  # The prefix of all keys. Clusters that share an etcd need different prefixes.
  caSecret: ""  # An existing Secret whose key ca.crt verifies etcd's certificates. The default is the system's CAs.
  certificateSecret: ""  # An existing kubernetes.io/tls Secret with a client certificate.
  username: ""
  passwordSecret: ""  # An existing Secret whose key password is the password of that user.

# An existing Secret whose key password becomes the password of the user admin in a new cluster. It may be "" later.
initialAdminSecret: meridian-admin

image:
  repository: ""  # Required. Build it from deploy/container/Containerfile.
  tag: ""  # The default is the chart's appVersion. TAG@sha256:... pins a digest.
  pullPolicy: IfNotPresent
  pullSecrets: []  # The names of Secrets.

tls:
  secret: meridian-tls  # The kubernetes.io/tls Secret for the registry port. Renewals need no restart.
  allowPlaintext: false  # Serves plain HTTP instead. Set it only behind a proxy that terminates TLS.
  certManager:  # With an issuer, cert-manager creates the Secret.
    issuerRef: {}  # For example {kind: ClusterIssuer, name: letsencrypt}.
    dnsNames: []

# Sections and keys of meridian.toml. They take precedence over the chart's own settings.
config:
  node:
    gateways: 2  # Use one per requested CPU. With 0, the node starts one per CPU of the host, whatever its limits.

# Existing Secrets whose keys become environment variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY for S3.
envFromSecrets: []

serviceAccount:
  annotations: {}  # For example eks.amazonaws.com/role-arn, which gives access to S3 without keys.

service:  # For clients.
  type: ClusterIP
  port: 443
  annotations: {}

peerService:  # One for each member. Use LoadBalancer, with an internal address, between Kubernetes clusters.
  type: ClusterIP
  annotations: {}

persistence:  # Kubernetes does not allow changing these after the installation. Resize the claims instead.
  size: 100Gi
  storageClass: ""  # The default class. Use block storage, and not a network file system.

networkPolicy:  # Each list is the `from` of an ingress rule.
  enabled: true
  clients: []  # The registry port. An empty list allows all sources.
  peers: []  # The Raft and peer API ports, which require a member certificate. An empty list allows all sources.
  monitoring:  # The admin port, which has no authentication. An empty list allows no source.
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}

serviceMonitor:  # For the Prometheus Operator.
  enabled: false
  labels: {}

resources:  # There is no CPU limit, because throttling delays heartbeats and therefore writes in all regions.
  requests: {cpu: "2", memory: 2Gi}
  limits: {memory: 4Gi}

podAnnotations: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
