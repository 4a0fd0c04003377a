{{- $route := .Values.httpRoute }}
{{- if $route.enabled }}
{{- if not $route.parentRefs }}{{ fail "httpRoute.parentRefs is required, for example [{name: GATEWAY, sectionName: https}]" }}{{ end }}
{{- if not $route.hostnames }}{{ fail "httpRoute.hostnames is required, for example [registry.example.com]" }}{{ end }}
{{- $service := include "meridian.fullname" . }}
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{- include "meridian.metadata" (dict "root" . "labels" $route.labels "annotations" $route.annotations) | nindent 2 }}
spec:
  parentRefs: {{ toJson $route.parentRefs }}
  hostnames: {{ toJson $route.hostnames }}
  rules:
    - matches: [{path: {type: PathPrefix, value: /}}]
      backendRefs: [{name: {{ quote $service }}, port: {{ .Values.service.port }}}]
      {{- with $route.timeouts }}
      timeouts: {{ toJson . }}
      {{- end }}
      {{- with $route.filters }}
      filters: {{ toJson . }}
      {{- end }}
{{- if and $route.backendTLS.enabled (not .Values.tls.allowPlaintext) }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {{- include "meridian.metadata" (dict "root" .) | nindent 2 }}
spec:
  targetRefs: [{group: "", kind: Service, name: {{ quote $service }}}]
  validation:
    hostname: {{ $route.backendTLS.hostname | default (first $route.hostnames) | quote }}
    {{- with $route.backendTLS.caConfigMap }}
    caCertificateRefs: [{group: "", kind: ConfigMap, name: {{ quote . }}}]
    {{- else }}
    wellKnownCACertificates: System
    {{- end }}
{{- end }}
{{- end }}
