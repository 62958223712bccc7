{{- /* Nothing here may depend on the number of replicas, or scaling would restart every pod. */}}
{{- $defaults := dict "node" (dict "bootstrap_delay" "15s") "log" (dict "format" "json") }}
{{- $fixed := dict
  "node" (dict "data_dir" "/var/lib/tidemark/data")
  "region" (dict "cluster" .Values.cluster "name" .Values.region.name "id" .Values.region.id)
  "tls" (dict "ca" "/etc/tidemark/tls/ca.crt" "cert" "/etc/tidemark/tls/tls.crt" "key" "/etc/tidemark/tls/tls.key")
}}
{{- $_ := set $defaults "listen" (dict "grpc" "0.0.0.0:7311" "admin" "0.0.0.0:7312") }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "tidemark.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
data:
  tidemark.toml: |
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
  {{- (.Files.Glob "scripts/*").AsConfig | nindent 2 }}
