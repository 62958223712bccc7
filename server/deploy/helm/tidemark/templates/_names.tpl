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

{{- define "tidemark.labels" -}}
app.kubernetes.io/name: tidemark
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{/* The name of an object of (list ROOT SUFFIX). It has at most 52 characters, and contains "tidemark". */}}
{{- define "tidemark.nameWith" -}}
{{- $name := include "tidemark.name" (first .) }}
{{- if gt (add (len $name) (len (last .))) 51 }}
{{- $name = printf "%s-tidemark" (trunc (int (sub 42 (len (last .)))) $name) }}
{{- end }}
{{- $name }}-{{ last . }}
{{- end }}

{{/* The metadata of (list ROOT NAME). More labels may follow. */}}
{{- define "tidemark.metadata" -}}
metadata:
  name: {{ last . }}
  namespace: {{ (first .).Release.Namespace }}
  labels:
    {{- include "tidemark.labels" (first .) | nindent 4 }}
{{- end }}
