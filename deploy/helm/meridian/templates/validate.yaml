{{- /* The container's settings override the pod's. The kubelet would refuse to start the container. */}}
{{- $security := include "meridian.podSecurityContext" . | fromJson }}
{{- range $key, $value := .Values.securityContext }}
  {{- if not (kindIs "invalid" $value) }}{{ $_ := set $security $key $value }}{{ end }}
{{- end }}
{{- if and $security.runAsNonRoot (eq (toJson $security.runAsUser) "0") }}
  {{- fail "runAsUser is 0, but runAsNonRoot is true: choose another user id, or set runAsNonRoot to false" }}
{{- end }}
