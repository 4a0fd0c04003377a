{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "meridian.metadata" (dict "root" . "labels" .Values.serviceMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "meridian.selector" . | nindent 6 }}
      app.kubernetes.io/component: admin
  endpoints:
    - port: admin
      {{- range $key, $value := pick .Values.serviceMonitor "interval" "scrapeTimeout" "metricRelabelings" }}
      {{- if $value }}
      {{ $key }}: {{ toJson $value }}
      {{- end }}
      {{- end }}
      relabelings:  # The alerts and dashboards select this job. A pod's name, unlike its address, survives a restart.
        - {action: replace, targetLabel: job, replacement: meridian}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
        {{- range .Values.serviceMonitor.relabelings }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
