{{- with .Values.tls.certManager.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $.Release.Name }}
  labels: {{- include "meridian.labels" $ | nindent 4 }}
spec:
  secretName: {{ quote $.Values.tls.secret }}
  issuerRef: {{ toJson . }}
  dnsNames: {{ $.Values.tls.certManager.dnsNames | toJson }}
  {{- if not $.Values.tls.certManager.dnsNames }}{{ fail "tls.certManager.dnsNames is required with an issuer" }}{{ end }}
{{- end }}
