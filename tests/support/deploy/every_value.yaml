global: {imageRegistry: mirror.example.com, imagePullSecrets: [parent], defaultStorageClass: fast}
fullnameOverride: registry
nameOverride: registry
commonLabels: {team: platform}
commonAnnotations: {owner: platform}
podLabels: {azure.workload.identity/use: "true"}
podAnnotations: {example.com/scrape: "false"}
statefulSetAnnotations: {reloader.stakater.com/auto: "true"}
imagePullSecrets: [{name: own}]
serviceAccount: {name: identity, annotations: {iam.gke.io/gcp-service-account: registry@example.com}, labels: {a: b}}
podSecurityContext: {runAsUser: 1234, runAsGroup: 0, fsGroup: 1234, supplementalGroups: [5]}
securityContext: {runAsNonRoot: true}
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{matchExpressions: [{key: pool, operator: In, values: [registry]}]}]
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{key: dedicated, operator: Exists}]
topologySpreadConstraints: [{topologyKey: rack, maxSkew: 2, whenUnsatisfiable: DoNotSchedule}]
priorityClassName: high
runtimeClassName: runc
schedulerName: other
dnsPolicy: ClusterFirst
dnsConfig: {options: [{name: ndots, value: "2"}]}
hostAliases: [{ip: 192.0.2.1, hostnames: [upstream.example.com]}]
terminationGracePeriodSeconds: 90
preStopSeconds: 20
livenessProbe: {periodSeconds: 30}
updateStrategy: {rollingUpdate: {partition: 1}}
extraEnv: [{name: TZ, value: UTC}]
envFromSecrets: [keys]
envFrom: [{configMapRef: {name: settings}}]
extraVolumes: [{name: tmp, emptyDir: {}}]
extraVolumeMounts: [{name: tmp, mountPath: /tmp}]
initContainers:
  - {name: prepare, image: busybox, securityContext: &restricted {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}}
extraContainers: [{name: logs, image: busybox, securityContext: *restricted}]
extraObjects:
  - {apiVersion: v1, kind: ConfigMap, metadata: {name: "{{ .Release.Name }}-extra"}}
outbound: {proxySecret: proxy, noProxy: [.example.com, 10.0.0.0/8], caConfigMap: authorities, caKey: ca-bundle.crt}
persistence: {labels: {backup: "no"}, annotations: {a: b}, accessModes: [ReadWriteOncePod]}
service:
  type: LoadBalancer
  nodePort: 30443
  appProtocol: https
  labels: {public: "yes"}
  loadBalancerClass: example.com/lb
  loadBalancerSourceRanges: [192.0.2.0/24]
  sessionAffinity: ClientIP
  ipFamilyPolicy: PreferDualStack
peerService: {type: LoadBalancer, labels: {a: b}, loadBalancerClass: example.com/lb, loadBalancerSourceRanges: [10.0.0.0/8]}
networkPolicy: {extraIngress: [{ports: [{port: 2020}]}], egress: [{to: [{ipBlock: {cidr: 10.0.0.0/8}}]}]}
config: {http: {trusted_proxies: [10.42.7.0/24]}}
ingress:
  enabled: true
  className: nginx
  hosts: [{host: registry.example.com}, {host: eu.example.com, paths: [{path: /, pathType: ImplementationSpecific}]}]
  tls: [{secretName: public, hosts: ["*.example.com"]}]
  annotations: {nginx.ingress.kubernetes.io/proxy-read-timeout: "900"}
httpRoute:
  enabled: true
  parentRefs: [{name: public, namespace: gateways, sectionName: https}]
  hostnames: [registry.example.com]
  filters: [{type: RequestHeaderModifier, requestHeaderModifier: {remove: [X-Forwarded-Host]}}]
