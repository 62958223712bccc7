{{/* The name of the StatefulSet, and the prefix of all other names. Pod labels leave room for 52 characters. */}}
{{- define "tidemark.name" -}}
{{- ternary .Release.Name (printf "%s-tidemark" .Release.Name) (contains "tidemark" .Release.Name) | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{/* The DNS name of the Service for clients. */}}
{{- define "tidemark.clientHost" -}}
{{ include "tidemark.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "tidemark.podDomain" -}}
{{ include "tidemark.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "tidemark.tlsSecret" -}}
{{ .Values.tls.secretName | default (printf "%s-tls" (include "tidemark.name" .)) }}
{{- end }}

{{- define "tidemark.selector" -}}
app.kubernetes.io/name: tidemark
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "tidemark.labels" -}}
{{ include "tidemark.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{/* Not the labels of the nodes, or their Services and disruption budget would select the gateways. */}}
{{- define "tidemark.hbaseSelector" -}}
app.kubernetes.io/name: tidemark-hbase
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "tidemark.sqlSelector" -}}
app.kubernetes.io/name: tidemark-sql
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}
