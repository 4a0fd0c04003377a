# The region that this release runs. Give all releases the same values file, and pass this with --set region=eu.
region: ""

# Every region of the cluster. The members of eu are named eu-1, eu-2 and so on, so add and remove them only at the end.
#   eu:
#     members:
#       - address: eu-1.peers.example.com  # The host at which all other members reach its ports 5200 and 5300.
#         role: voter                      # Or learner, witness or edge. This applies when the member first joins.
#         annotations: {}                  # For its peer Service, such as a fixed IP address or a DNS name.
#     config:                              # Like `config` below, for this region only.
#       s3: {bucket: registry-eu, region: eu-central-1}
regions: {}

# An existing Secret whose key token is the same random secret in all regions. Pods with an empty volume join with it.
joinTokenSecret: meridian-join

# Your own etcd cluster, which a new cluster then uses instead of the embedded Raft. The chart does not create one.
# An existing cluster stays on Raft until you run `meridian admin migrate`.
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
  registry: ""  # Replaces the host in `repository`, or is added to it.
  repository: ""  # Required. Build it from deploy/container/Containerfile.
  tag: ""  # The default is the chart's appVersion.
  digest: ""  # Such as sha256:...
  pullPolicy: IfNotPresent
  pullSecrets: []  # The names of Secrets.
imagePullSecrets: []  # More of them, as names or as {name: NAME}.

tls:
  secret: meridian-tls  # The kubernetes.io/tls Secret for the registry port. Renewals need no restart.
  allowPlaintext: false  # Serves plain HTTP instead. Set it only behind a proxy that terminates TLS.
  certManager:  # With an issuer, cert-manager creates the Secret.
    issuerRef: {}  # For example {kind: ClusterIssuer, name: letsencrypt}.
    dnsNames: []

# Sections and keys of meridian.toml. They take precedence over the chart's own settings.
config:
  node:
    gateways: 2  # Use one per requested CPU. With 0, the node starts one per CPU of its limit, or of the host.

# Existing Secrets whose keys become environment variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY for S3.
envFromSecrets: []

envFrom: []  # More sources, such as {configMapRef: {name: NAME}}.
extraEnv: []  # Such as {name: NAME, value: VALUE}.

outbound:  # Requests to other registries, webhooks, identity providers and so on. Members connect directly.
  proxy: ""  # Such as http://proxy.example.com:3128.
  proxySecret: ""  # Instead of `proxy`: an existing Secret whose key url is the proxy's URL with credentials.
  noProxy: []  # The hosts, domains and networks that are reached directly.
  caSecret: ""  # An existing Secret with the certificates of private CAs.
  caConfigMap: ""  # Instead of `caSecret`: an existing ConfigMap.
  caKey: ca.crt  # The key in that Secret or ConfigMap.

serviceAccount:
  create: true
  name: ""  # The default is the release's name, or "default" without `create`.
  annotations: {}  # For workload identity, such as eks.amazonaws.com/role-arn or azure.workload.identity/client-id.
  labels: {}
  automountServiceAccountToken: false  # Meridian does not use the Kubernetes API, and workload identity needs no such token.

service:  # For clients.
  type: ClusterIP
  port: 443
  annotations: {}
  labels: {}
  appProtocol: ""  # Some proxies need "https" to connect to the pods with TLS.
  clusterIP: ""
  nodePort: 0
  externalTrafficPolicy: Local  # Rate limits, login throttling and audit records need the client's address.
  loadBalancerClass: ""
  loadBalancerIP: ""
  loadBalancerSourceRanges: []
  sessionAffinity: ""
  ipFamilyPolicy: ""
  ipFamilies: []

# An Ingress or a route requires config.http.trusted_proxies, with the addresses of the proxy's pods.
ingress:
  enabled: false
  className: ""
  hosts: []  # Such as {host: registry.example.com}. The default of `paths` is [{path: /, pathType: Prefix}].
  tls: []  # Such as {secretName: meridian-tls, hosts: [registry.example.com]}. It must cover every host.
  allowPlaintext: false  # Allows hosts without `tls`. Set it only if TLS is configured elsewhere, as in an annotation.
  annotations: {}  # They override the chart's settings for ingress-nginx and for the OpenShift router.
  labels: {}

httpRoute:  # For the Gateway API.
  enabled: false
  parentRefs: []  # Such as {name: public, namespace: gateways, sectionName: https}.
  hostnames: []
  timeouts: {request: 0s}  # No limit, because it would include the transfer of a layer.
  filters: []
  annotations: {}
  labels: {}
  backendTLS:  # A BackendTLSPolicy, which needs Gateway API 1.4. It is left out with tls.allowPlaintext.
    enabled: true
    hostname: ""  # A name in the pods' certificate. The default is the first of `hostnames`.
    caConfigMap: ""  # An existing ConfigMap whose key ca.crt verifies that certificate. The default is the system's CAs.

peerService:  # One for each member. Use LoadBalancer, with an internal address, between Kubernetes clusters.
  type: ClusterIP
  annotations: {}
  labels: {}
  loadBalancerClass: ""
  loadBalancerSourceRanges: []  # The networks of all regions. Required with LoadBalancer.

persistence:  # Kubernetes does not allow changing these after the installation. Resize the claims instead.
  size: 100Gi
  storageClass: ""  # The default class. Use block storage, and not a network file system. "-" means no class.
  accessModes: [ReadWriteOnce]
  annotations: {}
  labels: {}

networkPolicy:  # Each list is the `from` of an ingress rule.
  enabled: true
  clients: []  # The registry port. An empty list allows all sources.
  peers: []  # The Raft and peer API ports, besides this release's pods and peerService.loadBalancerSourceRanges.
  monitoring:  # The admin port, which has no authentication. An empty list allows no source.
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
  extraIngress: []  # Complete rules, for example for the ports of extraContainers.
  egress: []  # Complete rules. If there are any, they must allow DNS, the other members and the stores.

podDisruptionBudget:
  enabled: true
  maxUnavailable: 1  # Or 0, which blocks all evictions.

updateStrategy: {type: RollingUpdate}

upgradeCheck:  # A Job that stops `helm upgrade` if restarting a voter of this region would lose the quorum.
  enabled: true
  waitSeconds: 120  # How long it waits for missing voters.
  podLabels: {}
  podAnnotations: {}
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 128Mi}

serviceMonitor:  # For the Prometheus Operator.
  enabled: false
  labels: {}
  interval: ""
  scrapeTimeout: ""
  relabelings: []
  metricRelabelings: []

resources:  # There is no CPU limit, because throttling delays heartbeats and therefore writes in all regions.
  requests: {cpu: "2", memory: 2Gi}
  limits: {memory: 8Gi}  # Three scans can run at once, and each can use 2 GiB.

# Any user id works, but it must not change while the volumes have data. Set a key to null to leave it out.
# On OpenShift, the chart leaves out the three ids 10001.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch  # Otherwise every start changes the mode of every blob and private key.
  seccompProfile: {type: RuntimeDefault}

securityContext:  # For the container.
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# A new member can wait for hours for the other regions or for a snapshot, and a restart would not help it.
startupProbe: {periodSeconds: 3, timeoutSeconds: 10, failureThreshold: 7200}
# This probe is patient, because an overloaded node responds slowly, and a restart does not help it.
livenessProbe: {periodSeconds: 20, timeoutSeconds: 20, failureThreshold: 6}
readinessProbe: {periodSeconds: 2, timeoutSeconds: 5}
preStopSeconds: 5  # Services and proxies stop sending new connections during this time.
terminationGracePeriodSeconds: 45  # preStopSeconds, and up to 30 s for the node to drain.

topologySpreadConstraints:  # The default labelSelector selects this release's pods.
  - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
  - {topologyKey: kubernetes.io/hostname, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
runtimeClassName: ""
schedulerName: ""
dnsPolicy: ""
dnsConfig: {}
hostAliases: []

extraVolumes: []
extraVolumeMounts: []
initContainers: []
extraContainers: []
extraObjects: []  # Manifests, as objects or strings. They are rendered as templates.

commonLabels: {}  # For all objects and pods.
commonAnnotations: {}
podLabels: {}
podAnnotations: {}
statefulSetAnnotations: {}

# Do not change these after the installation. Other names mean new, empty volumes.
fullnameOverride: ""  # Replaces the release's name in the names of objects. Set it if this chart is a subchart.
nameOverride: ""  # The label app.kubernetes.io/name.

# A parent chart can set imageRegistry, imagePullSecrets, defaultStorageClass and
# compatibility.openshift.adaptSecurityContext (auto, force or disabled).
global: {}
