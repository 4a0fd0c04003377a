{{- if .Values.upgradeCheck.enabled }}
{{- $name := printf "%s-check" (include "meridian.name" .) }}
{{- $hook := dict "helm.sh/hook" "pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- /* The pod has its own name label, so that the Services and the disruption budget do not select it. */}}
{{- $selector := dict "app.kubernetes.io/name" "meridian-upgrade-check" "app.kubernetes.io/instance" .Release.Name }}
{{- $labels := include "meridian.labels" (dict "root" . "labels" .Values.upgradeCheck.podLabels) | fromJson }}
{{- $arguments := list (printf "--seconds=%d" (int .Values.upgradeCheck.waitSeconds)) }}
{{- range $regionName, $region := .Values.regions }}
  {{- range $index, $member := $region.members }}
    {{- if has $member.role (list "learner" "edge") }}
      {{- $arguments = append $arguments (printf "--learner=%s-%d" $regionName (add1 $index)) }}
    {{- else if eq $regionName $.Values.region }}
      {{- $pod := printf "%s-%d" (include "meridian.name" $) (add1 $index) }}
      {{- $address := printf "%s.%s-admin:5100" $pod (include "meridian.fullname" $) }}
      {{- /* A StatefulSet restarts its last pod first. */}}
      {{- $arguments = prepend $arguments (printf "--voter=%s-%d=%s" $regionName (add1 $index) $address) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
# This policy opens the admin port to the check. It repeats the other rules, because it may be the pods' only policy.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "meridian.metadata" (dict "root" . "name" $name "annotations" (merge (dict "helm.sh/hook-weight" "-1") $hook)) | nindent 2 }}
spec: {{- include "meridian.networkPolicy" . | nindent 2 }}
    - ports: [{port: 5100}]
      from: [{podSelector: {matchLabels: {{ toJson $selector }}}}]
---
{{- end }}
apiVersion: batch/v1
kind: Job
metadata: {{- include "meridian.metadata" (dict "root" . "name" $name "annotations" (merge (dict "helm.sh/hook-output-log-policy" "hook-failed") $hook)) | nindent 2 }}
spec:
  backoffLimit: 0
  activeDeadlineSeconds: {{ add .Values.upgradeCheck.waitSeconds 180 }}  # This ends a Job whose image cannot be pulled.
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels: {{ merge (dict) $selector $labels | toJson }}
      annotations: {{ merge (dict) (.Values.upgradeCheck.podAnnotations | default dict) (.Values.commonAnnotations | default dict) | toJson }}
    spec: {{- include "meridian.podSettings" . | nindent 6 }}
      {{- if not .Values.serviceAccount.create }}{{/* The chart's own account may not exist before the upgrade. */}}
      serviceAccountName: {{ include "meridian.serviceAccountName" . | quote }}
      {{- end }}
      automountServiceAccountToken: false
      restartPolicy: Never
      {{- with (.Values.affinity).nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      containers:
        - name: check
          image: {{ include "meridian.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [python3, -I, -c, {{ .Files.Get "files/rollout.py" | toJson }}]
          args: {{ prepend $arguments "check-quorum" | toJson }}
          resources: {{ toJson .Values.upgradeCheck.resources }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: {{ toJson .Values.securityContext }}
{{- end }}
