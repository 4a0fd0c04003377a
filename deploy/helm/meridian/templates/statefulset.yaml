{{- $name := include "meridian.name" . }}
{{- $files := include "meridian.configFiles" . }}
{{- $account := .Values.serviceAccount }}
{{- $podLabels := .Values.podLabels | default dict | deepCopy }}
{{- if hasKey ($account.annotations | default dict) "azure.workload.identity/client-id" }}{{/* Only pods with this label get a token. */}}
  {{- $_ := merge $podLabels (dict "azure.workload.identity/use" "true") }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "meridian.metadata" (dict "root" . "name" $name) | nindent 2 }}
data: {{- $files | trim | nindent 2 }}
{{- if $account.create }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "meridian.metadata" (dict "root" . "name" $account.name "labels" $account.labels "annotations" $account.annotations) | nindent 2 }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "meridian.metadata" (dict "root" . "name" $name "annotations" .Values.statefulSetAnnotations) | nindent 2 }}
spec:
  serviceName: {{ include "meridian.fullname" . }}-admin
  replicas: {{ len (include "meridian.region" . | fromJson).members }}
  ordinals: {start: 1}
  podManagementPolicy: Parallel  # A cluster is created only when all of its pods run.
  minReadySeconds: 10  # Clients return to a pod during this time.
  updateStrategy: {{ toJson .Values.updateStrategy }}
  selector:
    matchLabels: {{- include "meridian.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{ include "meridian.labels" (dict "root" . "labels" $podLabels) }}
      annotations: {{ merge (dict "checksum/config" (sha256sum $files)) (.Values.podAnnotations | default dict) (.Values.commonAnnotations | default dict) | toJson }}
    spec: {{- include "meridian.podSettings" . | nindent 6 }}
      serviceAccountName: {{ include "meridian.serviceAccountName" . | quote }}
      automountServiceAccountToken: {{ $account.automountServiceAccountToken }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      {{- with .Values.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      {{- $selector := include "meridian.selector" . | fromYaml }}
      topologySpreadConstraints:
        {{- range .Values.topologySpreadConstraints }}
        - {{ set (deepCopy .) "labelSelector" (.labelSelector | default (dict "matchLabels" $selector)) | toJson }}
        {{- end }}
      {{- with .Values.initContainers }}
      initContainers: {{ toJson . }}
      {{- end }}
      containers:
        - name: meridian
          image: {{ include "meridian.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_REVISION, valueFrom: {fieldRef: {fieldPath: "metadata.labels['controller-revision-hash']"}}}
            - {name: MERIDIAN_CONFIG, value: /etc/meridian/$(POD_NAME).toml}
            {{- with .Values.outbound.proxySecret }}
            - {name: MERIDIAN_OUTBOUND_PROXY, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: url}}}
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          {{- if or .Values.envFromSecrets .Values.envFrom }}
          envFrom:
            {{- range .Values.envFromSecrets }}
            - secretRef: {name: {{ quote . }}}
            {{- end }}
            {{- range .Values.envFrom }}
            - {{ toJson . }}
            {{- end }}
          {{- end }}
          ports:
            - {name: registry, containerPort: 5000}
            - {name: admin, containerPort: 5100}
            - {name: raft, containerPort: 5200}
            - {name: peer-api, containerPort: 5300}
          startupProbe:  # A rollout continues only after the member has rejoined. files/rollout.py has the details.
            exec:
              command:  # Kubernetes does not expand $(POD_REVISION) in a probe, so a shell does.
                - sh
                - -c
                - exec python3 -IS -c "$0" check-started 127.0.0.1:5100 "$POD_REVISION" /var/lib/meridian/joined-revision
                - {{ .Files.Get "files/rollout.py" | toJson }}
            {{- toYaml .Values.startupProbe | nindent 12 }}
          livenessProbe:
            httpGet: {port: admin, path: /livez}
            {{- toYaml .Values.livenessProbe | nindent 12 }}
          readinessProbe:  # It passes without a quorum, so that a partitioned region keeps serving pulls.
            {{- if eq (first (include "meridian.region" . | fromJson).members).role "witness" }}
            httpGet: {port: admin, path: /livez}  # A witness serves no pulls.
            {{- else }}
            httpGet: {port: registry, path: "/healthz?scope=local", scheme: {{ ternary "HTTP" "HTTPS" .Values.tls.allowPlaintext }}}
            {{- end }}
            {{- toYaml .Values.readinessProbe | nindent 12 }}
          lifecycle:
            preStop: {sleep: {seconds: {{ .Values.preStopSeconds }}}}
          resources: {{ toJson .Values.resources }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: {{ toJson .Values.securityContext }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/meridian}
            - {name: config, mountPath: /etc/meridian, readOnly: true}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
        {{- range .Values.extraContainers }}
        - {{ toJson . }}
        {{- end }}
      volumes:
        - name: config
          projected:
            defaultMode: 288  # 0440. The group is fsGroup, or else group 0.
            sources:
              - configMap: {name: {{ $name }}}
              - secret: {name: {{ quote .Values.joinTokenSecret }}, items: [{key: token, path: join-token}]}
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
              {{- with .Values.outbound.caSecret }}
              - secret: {name: {{ quote . }}, items: [{key: {{ quote $.Values.outbound.caKey }}, path: outbound-ca.crt}]}
              {{- end }}
              {{- with .Values.outbound.caConfigMap }}
              - configMap: {name: {{ quote . }}, items: [{key: {{ quote $.Values.outbound.caKey }}, path: outbound-ca.crt}]}
              {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:  # These cannot change, so commonLabels and commonAnnotations do not apply.
    - metadata:
        name: data
        {{- with .Values.persistence.labels }}
        labels: {{ toJson . }}
        {{- end }}
        {{- with .Values.persistence.annotations }}
        annotations: {{ toJson . }}
        {{- end }}
      spec:
        accessModes: {{ toJson .Values.persistence.accessModes }}
        resources: {requests: {storage: {{ quote .Values.persistence.size }}}}
        {{- with include "meridian.storageClass" . }}
        storageClassName: {{ ternary "" . (eq . "-") | quote }}
        {{- end }}
