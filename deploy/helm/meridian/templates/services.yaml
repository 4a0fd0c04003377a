{{- $service := .Values.service }}
apiVersion: v1
kind: Service
metadata: {{- include "meridian.metadata" (dict "root" . "labels" $service.labels "annotations" $service.annotations) | nindent 2 }}
spec: {{- include "meridian.serviceSettings" $service | nindent 2 }}
  {{- if ne $service.type "ClusterIP" }}
  externalTrafficPolicy: {{ $service.externalTrafficPolicy }}
  {{- end }}
  selector: {{- include "meridian.selector" . | nindent 4 }}
  ports:
    - name: registry
      port: {{ $service.port }}
      targetPort: registry
      {{- if and $service.nodePort (ne $service.type "ClusterIP") }}
      nodePort: {{ $service.nodePort }}
      {{- end }}
      {{- with $service.appProtocol }}
      appProtocol: {{ quote . }}
      {{- end }}
---
{{- $name := printf "%s-admin" (include "meridian.fullname" .) }}
apiVersion: v1
kind: Service
metadata: {{- include "meridian.metadata" (dict "root" . "name" $name "labels" (dict "app.kubernetes.io/component" "admin")) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "meridian.selector" . | nindent 4 }}
  ports:
    - {name: admin, port: 5100, targetPort: admin}
{{- range $index, $member := (include "meridian.region" . | fromJson).members }}
{{- $pod := printf "%s-%d" (include "meridian.name" $) (add1 $index) }}
{{- $labels := merge (dict "app.kubernetes.io/component" "peer") ($.Values.peerService.labels | default dict) }}
{{- $annotations := merge (dict) ($member.annotations | default dict) ($.Values.peerService.annotations | default dict) }}
---
apiVersion: v1
kind: Service
metadata: {{- include "meridian.metadata" (dict "root" $ "name" $pod "labels" $labels "annotations" $annotations) | nindent 2 }}
spec: {{- include "meridian.serviceSettings" $.Values.peerService | nindent 2 }}
  publishNotReadyAddresses: true  # A member becomes ready only after the others have reached it.
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    - {name: raft, port: 5200, targetPort: raft}
    - {name: peer-api, port: 5300, targetPort: peer-api}
{{- end }}
