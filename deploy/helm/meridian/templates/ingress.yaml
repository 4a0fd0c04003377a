{{- $ingress := .Values.ingress }}
{{- if $ingress.enabled }}
{{- if not $ingress.hosts }}{{ fail "ingress.hosts is required, for example [{host: registry.example.com}]" }}{{ end }}
{{- range $ingress.hosts }}
  {{- $host := .host }}
  {{- $wildcard := regexReplaceAll "^[^.]+" $host "*" }}
  {{- $hasTLS := false }}
  {{- range $ingress.tls }}
    {{- if or (not .hosts) (has $host .hosts) (has $wildcard .hosts) }}{{ $hasTLS = true }}{{ end }}
  {{- end }}
  {{- if not (or $hasTLS $ingress.allowPlaintext) }}
    {{- fail (printf "ingress.tls does not cover %s, so passwords could be intercepted: add the host, or set ingress.allowPlaintext if TLS is configured elsewhere" $host) }}
  {{- end }}
{{- end }}
{{- /* Layers have any size, and a durable push can wait for 600 s. Other controllers ignore these annotations. */}}
{{- $annotations := dict
  "nginx.ingress.kubernetes.io/backend-protocol" (ternary "HTTP" "HTTPS" .Values.tls.allowPlaintext)
  "nginx.ingress.kubernetes.io/proxy-body-size" "0"
  "nginx.ingress.kubernetes.io/proxy-buffering" "off"
  "nginx.ingress.kubernetes.io/proxy-request-buffering" "off"
  "nginx.ingress.kubernetes.io/proxy-read-timeout" "660"
  "nginx.ingress.kubernetes.io/proxy-send-timeout" "660"
}}
{{- if include "meridian.isOpenShift" . }}
  {{- $_ := set $annotations "route.openshift.io/termination" (ternary "edge" "reencrypt" .Values.tls.allowPlaintext) }}
  {{- $_ := set $annotations "haproxy.router.openshift.io/timeout" "660s" }}
{{- end }}
{{- $_ := mergeOverwrite $annotations ($ingress.annotations | default dict) }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{- include "meridian.metadata" (dict "root" . "labels" $ingress.labels "annotations" $annotations) | nindent 2 }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with $ingress.tls }}
  tls: {{ toJson . }}
  {{- end }}
  rules:
    {{- range $ingress.hosts }}
    - host: {{ quote .host }}
      http:
        paths:
          {{- range .paths | default (list (dict "path" "/")) }}
          - path: {{ quote .path }}
            pathType: {{ .pathType | default "Prefix" }}
            backend:
              service: {name: {{ include "meridian.fullname" $ | quote }}, port: {name: registry}}
          {{- end }}
    {{- end }}
{{- end }}
