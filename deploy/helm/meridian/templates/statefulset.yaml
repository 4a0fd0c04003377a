{{- $name := include "meridian.name" . }}
{{- $files := include "meridian.configFiles" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "meridian.labels" . | nindent 4 }}
data: {{- $files | trim | nindent 2 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "meridian.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "meridian.labels" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-admin
  replicas: {{ len (include "meridian.region" . | fromJson).members }}
  ordinals: {start: 1}
  podManagementPolicy: Parallel  # No member of a new cluster is ready until all of them run.
  minReadySeconds: 10  # A pod serves pulls before it has caught up, so an update waits before it stops the next one.
  selector:
    matchLabels: {{- include "meridian.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "meridian.labels" . | nindent 8 }}
      annotations: {{ merge (dict "checksum/config" (sha256sum $files)) .Values.podAnnotations | toJson }}
    spec:
      serviceAccountName: {{ .Release.Name }}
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
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      priorityClassName: {{ quote .Values.priorityClassName }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      topologySpreadConstraints:
        {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "meridian.selector" $ | nindent 14 }}
        {{- end }}
      containers:
        - name: meridian
          image: "{{ required "image.repository is required: build deploy/container/Containerfile, and push the image" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: MERIDIAN_CONFIG, value: /etc/meridian/$(POD_NAME).toml}
          {{- with .Values.envFromSecrets }}
          envFrom:
            {{- range . }}
            - secretRef: {name: {{ quote . }}}
            {{- end }}
          {{- end }}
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
          livenessProbe:  # It is patient, because an overloaded node responds slowly, and a restart does not help it.
            httpGet: {port: admin, path: /livez}
            periodSeconds: 20
            timeoutSeconds: 20
            failureThreshold: 6
          readinessProbe:  # It passes without a quorum, so that a partitioned region keeps serving pulls.
            httpGet: {port: registry, path: "/healthz?scope=local", scheme: {{ ternary "HTTP" "HTTPS" .Values.tls.allowPlaintext }}}
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle:
            preStop: {sleep: {seconds: 5}}  # The Services stop sending new connections during this time.
          resources: {{ toJson .Values.resources }}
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
              - configMap: {name: {{ $name }}}
              - secret: {name: {{ quote .Values.cluster.caKeySecret }}, items: [{key: ca.key, path: ca.key}]}
              {{- with .Values.initialAdminSecret }}
              - secret: {name: {{ quote . }}, items: [{key: password, path: admin-password}]}
              {{- end }}
              {{- if not .Values.tls.allowPlaintext }}
              - secret:
                  name: {{ required "tls.secret is required, unless a proxy terminates TLS and you set tls.allowPlaintext" .Values.tls.secret | quote }}
                  items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
              {{- end }}
              {{- with .Values.etcd.caSecret }}
              - secret: {name: {{ quote . }}, items: [{key: ca.crt, path: etcd-ca.crt}]}
              {{- end }}
              {{- with .Values.etcd.certificateSecret }}
              - secret: {name: {{ quote . }}, items: [{key: tls.crt, path: etcd.crt}, {key: tls.key, path: etcd.key}]}
              {{- end }}
              {{- with .Values.etcd.passwordSecret }}
              - secret: {name: {{ quote . }}, items: [{key: password, path: etcd-password}]}
              {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ quote .Values.persistence.size }}}}
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
