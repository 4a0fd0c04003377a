{{/* The name of most objects, and the prefix of the other names. */}}
{{- define "meridian.fullname" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{/* The name of the StatefulSet. Its pods count from 1, so the pod RELEASE-eu-1 runs the member eu-1. */}}
{{- define "meridian.name" -}}
{{- $name := printf "%s-%s" (include "meridian.fullname" .) .Values.region | trimSuffix "-" }}{{/* `helm lint` has no region. */}}
{{- if gt (len $name) 52 }}{{/* Kubernetes accepts such a StatefulSet, but cannot create its pods. */}}
  {{- fail (printf "the name %s is longer than 52 characters: set a shorter fullnameOverride" $name) }}
{{- end }}
{{- $name }}
{{- end }}

{{- define "meridian.serviceAccountName" -}}
{{- $account := .Values.serviceAccount }}
{{- $account.name | default (ternary (include "meridian.fullname" .) "default" $account.create) }}
{{- end }}

{{/* The selector of a StatefulSet cannot change, so no label may be added here. */}}
{{- define "meridian.selector" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default "meridian" | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The labels of an object. Takes `root`, and optionally `labels`, which cannot replace those of the selector. */}}
{{- define "meridian.labels" -}}
{{- $selector := include "meridian.selector" .root | fromYaml }}
{{- $release := dict "app.kubernetes.io/version" .root.Chart.AppVersion "app.kubernetes.io/managed-by" .root.Release.Service }}
{{- merge $selector (.labels | default dict) (.root.Values.commonLabels | default dict) $release | toJson }}
{{- end }}

{{/* The metadata of an object. Takes `root`, and optionally `name`, `labels` and `annotations`. */}}
{{- define "meridian.metadata" -}}
name: {{ .name | default (include "meridian.fullname" .root) | quote }}
namespace: {{ .root.Release.Namespace | quote }}
labels: {{ include "meridian.labels" . }}
annotations: {{ merge (dict) (.annotations | default dict) (.root.Values.commonAnnotations | default dict) | toJson }}
{{- end }}

{{- define "meridian.image" -}}
{{- $image := .Values.image }}
{{- $repository := required "image.repository is required: build deploy/container/Containerfile, and push the image" $image.repository }}
{{- with (.Values.global).imageRegistry | default $image.registry }}
  {{- $repository = printf "%s/%s" . (regexReplaceAll "^(localhost|[^/]*[.:][^/]*)/" $repository "") }}
{{- end }}
{{- $repository }}:{{ $image.tag | default .Chart.AppVersion }}{{ with $image.digest }}@{{ . }}{{ end }}
{{- end }}

{{/* Returns "true" if OpenShift assigns the user and group ids. The value has the name that Bitnami's charts use. */}}
{{- define "meridian.isOpenShift" -}}
{{- $mode := (((.Values.global).compatibility).openshift).adaptSecurityContext | default "auto" }}
{{- $isDetected := .Capabilities.APIVersions.Has "security.openshift.io/v1" }}
{{- if or (eq $mode "force") (and (eq $mode "auto") $isDetected) }}true{{ end }}
{{- end }}

{{/* The user and group ids are left out on OpenShift, unless they differ from the image's and so were chosen. */}}
{{- define "meridian.podSecurityContext" -}}
{{- $context := dict }}
{{- range $key, $value := .Values.podSecurityContext }}
  {{- $isAssigned := and (include "meridian.isOpenShift" $) (eq (toJson $value) "10001") }}
  {{- if not (or $isAssigned (kindIs "invalid" $value)) }}{{ $_ := set $context $key $value }}{{ end }}
{{- end }}
{{- toJson $context }}
{{- end }}

{{/* The fields that the members' pods share with the pod of the upgrade check. */}}
{{- define "meridian.podSettings" -}}
{{- $pullSecrets := list }}
{{- range concat ((.Values.global).imagePullSecrets | default list) (.Values.imagePullSecrets | default list) (.Values.image.pullSecrets | default list) }}
  {{- $pullSecrets = append $pullSecrets (ternary (dict "name" .) . (kindIs "string" .)) }}
{{- end -}}
enableServiceLinks: false  # Their variables would start with MERIDIAN_, like the node's settings.
securityContext: {{ include "meridian.podSecurityContext" . }}
{{- with $pullSecrets }}
imagePullSecrets: {{ uniq . | toJson }}
{{- end }}
{{- range $key, $value := pick .Values "priorityClassName" "runtimeClassName" "schedulerName" "nodeSelector" "tolerations" "dnsPolicy" "dnsConfig" "hostAliases" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The class of the volumes. It cannot change, so a global value does not apply to an existing StatefulSet. */}}
{{- define "meridian.storageClass" -}}
{{- $class := (.Values.global).defaultStorageClass | default (.Values.global).storageClass }}
{{- if $class }}
  {{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "meridian.name" .) }}
    {{- $class = (first .spec.volumeClaimTemplates).spec.storageClassName }}
  {{- end }}
{{- end }}
{{- .Values.persistence.storageClass | default $class | default "" }}
{{- end }}

{{/* The optional fields of a Service's spec. Takes the value `service` or `peerService`. */}}
{{- define "meridian.serviceSettings" -}}
type: {{ .type }}
{{- $settings := pick . "clusterIP" "ipFamilyPolicy" "ipFamilies" "sessionAffinity" }}
{{- if eq .type "LoadBalancer" }}
  {{- $_ := merge $settings (pick . "loadBalancerClass" "loadBalancerIP" "loadBalancerSourceRanges") }}
{{- end }}
{{- range $key, $value := $settings }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The spec of the NetworkPolicy. */}}
{{- define "meridian.networkPolicy" -}}
{{- $policy := .Values.networkPolicy -}}
podSelector:
  matchLabels: {{- include "meridian.selector" . | nindent 4 }}
policyTypes: [Ingress{{ if $policy.egress }}, Egress{{ end }}]
{{- with $policy.egress }}
egress: {{ toJson . }}
{{- end }}
ingress:
  - ports: [{port: 5000}]
    from: {{ $policy.clients | default list | toJson }}
  - ports: [{port: 5200}, {port: 5300}]
    from:
      - podSelector:
          matchLabels: {{- include "meridian.selector" . | nindent 12 }}
      {{- range $policy.peers }}
      - {{ toJson . }}
      {{- end }}
      {{- range .Values.peerService.loadBalancerSourceRanges }}
      - ipBlock: {cidr: {{ quote . }}}
      {{- end }}
  {{- with $policy.monitoring }}
  - ports: [{port: 5100}]
    from: {{ toJson . }}
  {{- end }}
  {{- range $policy.extraIngress }}
  - {{ toJson . }}
  {{- end }}
{{- end }}
