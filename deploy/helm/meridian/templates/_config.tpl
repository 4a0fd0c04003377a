{{/* Checks the topology, and returns this release's entry of `regions` as JSON. */}}
{{- define "meridian.region" -}}
{{- $regions := .Values.regions }}
{{- if not (hasKey $regions .Values.region) }}
  {{- fail (printf "region %q is not one of the keys of regions %v: pass one with --set region=NAME" .Values.region (keys $regions | sortAlpha)) }}
{{- end }}
{{- $voters := list }}{{/* The region of each voter. */}}
{{- $addresses := list }}
{{- $roles := list }}
{{- range $name, $region := $regions }}
  {{- range $region.members }}
    {{- if has .address $addresses }}{{ fail (printf "two members have the address %s: give each its own" .address) }}{{ end }}
    {{- $addresses = append $addresses .address }}
    {{- if ne (eq .role "witness") (eq (first $region.members).role "witness") }}
      {{- fail (printf "region %s has a witness and another role, but a witness serves no clients: give it its own region" $name) }}
    {{- end }}
    {{- $roles = append $roles .role }}
    {{- if has .role (list "voter" "witness") }}{{ $voters = append $voters $name }}{{ end }}
  {{- end }}
{{- end }}
{{- if not (has "voter" $roles) }}{{ fail "regions lists no voter: give a member the role voter" }}{{ end }}
{{- if not (has (len $voters) (list 1 3 5 7)) }}
  {{- fail (printf "regions lists %d voters and witnesses, but a cluster needs 1, 3, 5 or 7: change the role of a member" (len $voters)) }}
{{- end }}
{{- range $voters }}
  {{- if and (ge (len $regions) 3) (lt (mul 2 (len (without $voters .))) (len $voters)) }}
    {{- fail (printf "region %s has a majority of the voters, so its loss would stop all writes: move voters to other regions" .) }}
  {{- end }}
{{- end }}
{{- /* `helm lint` continues after `fail`, so it needs a region to render. */}}
{{- get $regions .Values.region | default (dict "members" (list (dict "address" "" "role" "voter"))) | toJson }}
{{- end }}

{{/* Checks the value `etcd`, and returns the section [etcd] as JSON. It is empty if etcd is not used. */}}
{{- define "meridian.etcd" -}}
{{- $etcd := .Values.etcd }}
{{- $section := dict }}
{{- if $etcd.caSecret }}{{ $_ := set $section "ca" "etcd-ca.crt" }}{{ end }}
{{- if $etcd.certificateSecret }}{{ $_ := merge $section (dict "certificate" "etcd.crt" "key" "etcd.key") }}{{ end }}
{{- range $etcd.endpoints }}
  {{- if ne (hasPrefix "https:" .) (hasPrefix "https:" (first $etcd.endpoints)) }}
    {{- fail "etcd.endpoints mixes http:// and https://: use one scheme for all endpoints" }}
  {{- else if and $section (hasPrefix "http:" .) }}
    {{- fail "etcd.caSecret and etcd.certificateSecret need TLS: use https:// in etcd.endpoints" }}
  {{- end }}
{{- end }}
{{- if or $etcd.username $etcd.passwordSecret }}
  {{- $_ := required "etcd.passwordSecret is required with etcd.username" $etcd.passwordSecret }}
  {{- $username := required "etcd.username is required with etcd.passwordSecret" $etcd.username }}
  {{- $_ := merge $section (dict "username" $username "password_file" "etcd-password") }}
{{- end }}
{{- if $etcd.endpoints }}
  {{- $_ := merge $section (pick $etcd "endpoints" "prefix") }}
{{- else if $section }}
  {{- fail "etcd.endpoints is required with the Secrets for etcd, even if each region overrides it" }}
{{- end }}
{{- toJson $section }}
{{- end }}

{{/* Checks the value `outbound`, and returns the section [outbound] as JSON. */}}
{{- define "meridian.outbound" -}}
{{- $outbound := .Values.outbound }}
{{- $section := dict }}
{{- if and $outbound.proxy $outbound.proxySecret }}{{ fail "set only one of outbound.proxy and outbound.proxySecret" }}{{ end }}
{{- if and $outbound.caSecret $outbound.caConfigMap }}{{ fail "set only one of outbound.caSecret and outbound.caConfigMap" }}{{ end }}
{{- if contains "@" $outbound.proxy }}
  {{- fail "outbound.proxy contains credentials, which would be stored in a ConfigMap: use outbound.proxySecret" }}
{{- end }}
{{- with $outbound.proxy }}{{ $_ := set $section "proxy" . }}{{ end }}
{{- with $outbound.noProxy }}{{ $_ := set $section "no_proxy" . }}{{ end }}
{{- if or $outbound.caSecret $outbound.caConfigMap }}{{ $_ := set $section "ca_file" "outbound-ca.crt" }}{{ end }}
{{- toJson $section }}
{{- end }}

{{/* Returns this region's http.trusted_proxies as JSON, which is null if the key is not set. */}}
{{- define "meridian.trustedProxies" -}}
{{- $region := include "meridian.region" . | fromJson }}
{{- $shared := dig "http" "trusted_proxies" nil (.Values.config | default dict) }}
{{- dig "config" "http" "trusted_proxies" $shared $region | toJson }}
{{- end }}

{{/* The default of http.external_url. Behind a proxy that it does not trust, a node without TLS would send http:// URLs. */}}
{{- define "meridian.externalUrl" -}}
{{- if and .Values.tls.allowPlaintext (eq (include "meridian.trustedProxies" .) "[]") }}
  {{- $hosts := list }}
  {{- if .Values.ingress.enabled }}
    {{- range .Values.ingress.hosts }}{{ $hosts = append $hosts .host }}{{ end }}
  {{- end }}
  {{- if .Values.httpRoute.enabled }}{{ $hosts = concat $hosts .Values.httpRoute.hostnames }}{{ end }}
  {{- range $hosts }}
    {{- if not (hasPrefix "*" .) }}https://{{ . }}{{ break }}{{ end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The data of the ConfigMap: one meridian.toml for each pod, named after the pod. */}}
{{- define "meridian.configFiles" -}}
{{- $region := include "meridian.region" . | fromJson }}
{{- $addresses := list }}
{{- range .Values.regions }}
  {{- range .members }}{{ $addresses = append $addresses .address }}{{ end }}
{{- end }}
{{- $listen := dict "address" "0.0.0.0:5000" "admin" "0.0.0.0:5100" "allow_remote_admin" true }}
{{- if .Values.tls.allowPlaintext }}
  {{- $_ := set $listen "allow_plaintext" true }}
{{- else }}
  {{- $_ := merge $listen (dict "tls_certificate" "tls.crt" "tls_key" "tls.key") }}
{{- end }}
{{- range $index, $member := $region.members }}
  {{- $config := dict "listen" (deepCopy $listen) "auth" (dict "mode" "rbac") }}
  {{- $_ := set $config "node" (dict "region" $.Values.region "name" (printf "%s-%d" $.Values.region (add1 $index)) "data_dir" "/var/lib/meridian/data") }}
  {{- $_ := set $config "cluster" (dict "join" $addresses "token_file" "join-token" "address" $member.address "role" $member.role) }}
  {{- if $.Values.initialAdminSecret }}{{ $_ := set $config.auth "initial_admin_password_file" "admin-password" }}{{ end }}
  {{- with include "meridian.etcd" $ | fromJson }}{{ $_ := set $config "etcd" . }}{{ end }}
  {{- with include "meridian.outbound" $ | fromJson }}{{ $_ := set $config "outbound" . }}{{ end }}
  {{- with include "meridian.externalUrl" $ }}{{ $_ := set $config "http" (dict "external_url" .) }}{{ end }}
{{ include "meridian.name" $ }}-{{ add1 $index }}.toml: |
  {{- /* toToml would write whole numbers as floats. These JSON values are also valid TOML. */}}
  {{- range $section, $keys := mergeOverwrite $config ($.Values.config | default dict | deepCopy) ($region.config | default dict) }}
  [{{ $section }}]
    {{- range $key, $value := $keys }}
  {{ $key }} = {{ toJson $value }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
