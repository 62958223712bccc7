{{- /* Nothing here may depend on the number of replicas, or scaling would restart every pod. */}}
{{- define "tidemark.settings" }}
{{- $host := .Values.listenAddress }}
{{- $defaults := dict
  "node" (dict "bootstrap_delay" "15s")
  "log" (dict "format" "json")
  "audit" (dict "file" "/dev/stdout")
}}
{{- $fixed := dict
  "node" (dict "data_dir" "/var/lib/tidemark/data")
  "listen" (dict "grpc" (printf "%s:7311" $host) "admin" (printf "%s:7312" $host))
  "region" (dict "cluster" .Values.cluster "name" .Values.region.name "id" .Values.region.id)
  "tls" (dict "ca" "/etc/tidemark/tls/ca.crt" "cert" "/etc/tidemark/tls/tls.crt" "key" "/etc/tidemark/tls/tls.key")
}}
{{- if .Values.influx.enabled }}
{{- $_ := set $fixed "influx" (dict "listen" (printf "%s:8086" $host)) }}
{{- end }}
{{- range $section, $fields := mergeOverwrite $defaults (deepCopy .Values.settings) $fixed }}
[{{ $section }}]
{{- range $name, $value := $fields }}
{{ $name }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{- range $ordinal := until 3 }}
[[seeds]]
id = {{ add1 $ordinal }}
address = "{{ include "tidemark.name" $ }}-{{ $ordinal }}.{{ include "tidemark.podDomain" $ }}:7311"
{{- end }}
{{- end -}}

apiVersion: v1
kind: ConfigMap
{{ include "tidemark.metadata" (list . (include "tidemark.name" .)) }}
data:
  # A file, unlike a variable, changes without a restart. run.sh reads it whenever it starts a node.
  bootstrap: {{ .Values.bootstrap | quote }}
  tidemark.toml: |
    {{- include "tidemark.settings" . | trim | nindent 4 }}
  {{- (.Files.Glob "scripts/*").AsConfig | nindent 2 }}
---
# Each of the first three pods adds its name here once it has a data directory, and then never founds a region again.
# The chart sets no data, so an upgrade keeps the names.
apiVersion: v1
kind: ConfigMap
{{ include "tidemark.metadata" (list . (printf "%s-seeds" (include "tidemark.name" .))) }}
