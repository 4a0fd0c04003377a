apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "meridian.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "meridian.selector" . | nindent 6 }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "meridian.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "meridian.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 5000}]
      from: {{ toJson .Values.networkPolicy.clients }}
    - ports: [{port: 5200}, {port: 5300}]
      from: {{ toJson .Values.networkPolicy.peers }}
    {{- with .Values.networkPolicy.monitoring }}
    - ports: [{port: 5100}]
      from: {{ toJson . }}
    {{- end }}
{{- end }}
