---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: meridian
  labels:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: meridian
      app.kubernetes.io/instance: "meridian"
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 5000}]
      from: []
    - ports: [{port: 5200}, {port: 5300}]
      from: []
    - ports: [{port: 5100}]
      from: [{"namespaceSelector":{"matchLabels":{"kubernetes.io/metadata.name":"monitoring"}}}]

---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: meridian
  labels:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: meridian
      app.kubernetes.io/instance: "meridian"
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: meridian
  labels:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
  annotations: {}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: meridian-ap
  labels:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
data:
  meridian-ap-1.toml: |
    [auth]
    initial_admin_password_file = "admin-password"
    mode = "rbac"
    [cluster]
    bootstrap = "ap-1"
    ca_key = "ca.key"
    id = "9f86d081884c7d659a2feaa0c55ad015"
    members = ["ap-1=meridian-ap-1.ap.svc.cluster.local:5200","eu-1=meridian-eu-1.eu.svc.cluster.local:5200","us-1=meridian-us-1.us.svc.cluster.local:5200"]
    role = "voter"
    [listen]
    address = "0.0.0.0:5000"
    admin = "0.0.0.0:5100"
    allow_remote_admin = true
    peer_api = "0.0.0.0:5300"
    raft = "0.0.0.0:5200"
    tls_certificate = "tls.crt"
    tls_key = "tls.key"
    [node]
    data_dir = "/var/lib/meridian/data"
    gateways = 1
    name = "ap-1"
    region = "ap"
---
apiVersion: v1
kind: Service
metadata:
  name: meridian
  labels:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
  annotations: {}
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
  ports:
    - {name: registry, port: 443, targetPort: registry}
---
apiVersion: v1
kind: Service
metadata:
  name: meridian-admin
  labels:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/component: admin
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
  ports:
    - {name: admin, port: 5100, targetPort: admin}
---
apiVersion: v1
kind: Service
metadata:
  name: meridian-ap-1
  labels:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/component: peer
  annotations: {}
spec:
  type: ClusterIP
  publishNotReadyAddresses: true  # A member becomes ready only after the others have reached it.
  selector:
    statefulset.kubernetes.io/pod-name: meridian-ap-1
  ports:
    - {name: raft, port: 5200, targetPort: raft}
    - {name: peer-api, port: 5300, targetPort: peer-api}

---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: meridian-ap
  labels:
    app.kubernetes.io/name: meridian
    app.kubernetes.io/instance: "meridian"
    app.kubernetes.io/version: "0.10.0"
    app.kubernetes.io/managed-by: Helm
spec:
  serviceName: meridian-admin
  replicas: 1
  ordinals: {start: 1}
  podManagementPolicy: Parallel  # No member of a new cluster is ready until all of them run.
  minReadySeconds: 10  # A pod serves pulls before it has caught up, so an update waits before it stops the next one.
  selector:
    matchLabels:
      app.kubernetes.io/name: meridian
      app.kubernetes.io/instance: "meridian"
  template:
    metadata:
      labels:
        app.kubernetes.io/name: meridian
        app.kubernetes.io/instance: "meridian"
        app.kubernetes.io/version: "0.10.0"
        app.kubernetes.io/managed-by: Helm
      annotations: {"checksum/config":"9079ece1da6b0e5ece7700e4f9189c6efcbc2ad5bf14ac753b1cd8ec4fd522f0"}
    spec:
      serviceAccountName: meridian
      automountServiceAccountToken: false
      enableServiceLinks: false  # Their variables would start with MERIDIAN_, like the node's settings.
      terminationGracePeriodSeconds: 45  # The preStop delay, and up to 30 s for the node to drain.
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch  # Otherwise every start changes the mode of every blob and private key.
        seccompProfile: {type: RuntimeDefault}
      priorityClassName: ""
      nodeSelector: {}
      tolerations: []
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: meridian
              app.kubernetes.io/instance: "meridian"
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: meridian
              app.kubernetes.io/instance: "meridian"
      containers:
        - name: meridian
          image: "localhost/meridian:test"
          imagePullPolicy: IfNotPresent
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: MERIDIAN_CONFIG, value: /etc/meridian/$(POD_NAME).toml}
          ports:
            - {name: registry, containerPort: 5000}
            - {name: admin, containerPort: 5100}
            - {name: raft, containerPort: 5200}
            - {name: peer-api, containerPort: 5300}
          startupProbe:
            httpGet: {port: admin, path: /livez}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {port: admin, path: /livez}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:  # It passes without a quorum, so that a partitioned region keeps serving pulls.
            httpGet: {port: registry, path: "/healthz?scope=local", scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle:
            preStop: {sleep: {seconds: 5}}  # The Services stop sending new connections during this time.
          resources: {"limits":{"memory":"4Gi"},"requests":{"cpu":"10m","memory":"100Mi"}}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/meridian}
            - {name: config, mountPath: /etc/meridian, readOnly: true}
      volumes:
        - name: config
          projected:
            defaultMode: 288  # 0440
            sources:
              - configMap: {name: meridian-ap}
              - secret: {name: "meridian-ca", items: [{key: ca.key, path: ca.key}]}
              - secret: {name: "meridian-admin", items: [{key: password, path: admin-password}]}
              - secret:
                  name: "meridian-tls"
                  items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: "100Gi"}}
