apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "meridian.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  {{- if ne .Values.service.type "ClusterIP" }}
  externalTrafficPolicy: Local  # Rate limits, login throttling and audit records need the client's address.
  {{- end }}
  selector: {{- include "meridian.selector" . | nindent 4 }}
  ports:
    - {name: registry, port: {{ .Values.service.port }}, targetPort: registry}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-admin
  labels: {{- include "meridian.labels" . | nindent 4 }}
    app.kubernetes.io/component: admin
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "meridian.selector" . | nindent 4 }}
  ports:
    - {name: admin, port: 5100, targetPort: admin}
{{- range $index, $member := (include "meridian.region" . | fromJson).members }}
{{- $pod := printf "%s-%d" (include "meridian.name" $) (add1 $index) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}
  labels: {{- include "meridian.labels" $ | nindent 4 }}
    app.kubernetes.io/component: peer
  annotations: {{ merge (dict) ($member.annotations | default dict) $.Values.peerService.annotations | toJson }}
spec:
  type: {{ $.Values.peerService.type }}
  publishNotReadyAddresses: true  # A member becomes ready only after the others have reached it.
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    - {name: raft, port: 5200, targetPort: raft}
    - {name: peer-api, port: 5300, targetPort: peer-api}
{{- end }}
