{{- /* The container's settings override the pod's. The kubelet would refuse to start the container. */}}
{{- $security := include "meridian.podSecurityContext" . | fromJson }}
{{- range $key, $value := .Values.securityContext }}
  {{- if not (kindIs "invalid" $value) }}{{ $_ := set $security $key $value }}{{ end }}
{{- end }}
{{- if and $security.runAsNonRoot (eq (toJson $security.runAsUser) "0") }}
  {{- fail "runAsUser is 0, but runAsNonRoot is true: choose another user id, or set runAsNonRoot to false" }}
{{- end }}

{{- if and (or .Values.ingress.enabled .Values.httpRoute.enabled) (eq (include "meridian.trustedProxies" .) "null") }}
  {{- fail "config.http.trusted_proxies is required behind a proxy: list the addresses of the proxy's pods. With [], all clients count as one, and any of them can block the others' logins" }}
{{- end }}

{{- $peerService := .Values.peerService }}
{{- if and (eq $peerService.type "LoadBalancer") (not $peerService.loadBalancerSourceRanges) }}
  {{- fail "peerService.loadBalancerSourceRanges is required: list the networks of all regions, or [0.0.0.0/0] to open the cluster ports to every source" }}
{{- end }}
{{- $policy := .Values.networkPolicy }}
{{- if and $policy.enabled (gt (len .Values.regions) 1) (not (or $policy.peers $peerService.loadBalancerSourceRanges)) }}
  {{- fail "networkPolicy.peers is required: select the members of the other regions, for example by their namespaces or networks" }}
{{- end }}
