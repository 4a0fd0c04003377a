{{- /* Helm renders the templates in reverse alphabetical order, so this message comes before any other error. */}}
{{- if not (hasKey .Values "upgradeCheck") }}
  {{- fail "the chart's default values are missing: use --reset-then-reuse-values instead of --reuse-values" }}
{{- end }}
