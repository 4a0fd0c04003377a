{{- with .Values.tls.certManager.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "meridian.metadata" (dict "root" $) | nindent 2 }}
spec:
  secretName: {{ quote $.Values.tls.secret }}
  issuerRef: {{ toJson . }}
  dnsNames: {{ $.Values.tls.certManager.dnsNames | toJson }}
  {{- if not $.Values.tls.certManager.dnsNames }}{{ fail "tls.certManager.dnsNames is required with an issuer" }}{{ end }}
{{- end }}
