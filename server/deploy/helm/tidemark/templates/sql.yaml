{{- define "tidemark.sqlPod" }}
container:
  name: tidemark-sql
  command: [tidemark-sql]
  args:
    - --listen={{ .root.Values.listenAddress }}:7432
    - --tls-cert=/etc/tidemark/tls/tls.crt
    {{- include "tidemark.gatewayArgs" . | nindent 4 }}
  {{- include "tidemark.gatewayProbes" (list "/healthz" "/readyz") | nindent 2 }}
  volumeMounts:
    - {name: ca, mountPath: /etc/tidemark/ca, readOnly: true}
    - {name: tls, mountPath: /etc/tidemark/tls, readOnly: true}
spec:
  volumes:
    {{- include "tidemark.caVolume" . | nindent 4 }}
    - name: tls
      secret:
        secretName: {{ required "sql.tlsSecretName is required" .values.tlsSecretName | quote }}
        defaultMode: 0440
{{- end }}

{{- if .Values.sql.enabled }}
{{- $name := include "tidemark.nameWith" (list . "sql") }}
{{- $workload := dict "root" . "name" $name "app" "tidemark-sql" "values" .Values.sql "ports" (dict "sql" 7432)
  "monitoring" (dict "metrics" 7433) "external" .Values.sql.externalService
}}
apiVersion: apps/v1
kind: Deployment
{{ include "tidemark.metadata" (list . $name) }}
spec:
  replicas: {{ .Values.sql.replicas }}
  selector:
    matchLabels: {{ include "tidemark.selector" $workload }}
  template:
    {{- include "tidemark.pod" (list $workload "tidemark.sqlPod") | nindent 4 }}
{{- /* A request to cancel comes on a new connection, which must reach the same pod. */}}
{{- $affinity := dict "sessionAffinity" "ClientIP" }}
{{- include "tidemark.service" (list $workload (dict "name" $name "ports" $workload.ports "spec" $affinity)) }}
{{- include "tidemark.externalService" (list $workload (printf "%s-external" $name) $affinity) }}
{{- include "tidemark.objects" $workload }}
{{- end }}
