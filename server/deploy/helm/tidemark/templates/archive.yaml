{{- define "tidemark.archivePod" }}
{{- $archive := .values }}
container:
  name: tidemark-archive
  command: [tidemark-archive, run]
  args:
    - {{ quote $archive.table }}
    - {{ printf "--to=%s" $archive.location | quote }}
    - --token-file=/etc/tidemark/token/token
    {{- include "tidemark.gatewayArgs" . | nindent 4 }}
  {{- include "tidemark.gatewayProbes" (list "/healthz" "/readyz") | nindent 2 }}
  volumeMounts:
    - {name: ca, mountPath: /etc/tidemark/ca, readOnly: true}
    - {name: token, mountPath: /etc/tidemark/token, readOnly: true}
spec:
  # It commits what it has read first. Killing it loses nothing.
  terminationGracePeriodSeconds: 120
  volumes:
    {{- include "tidemark.caVolume" . | nindent 4 }}
    - {name: token, secret: {secretName: {{ quote $archive.tokenSecretName }}, defaultMode: 0440}}
{{- end }}

{{- range $key, $archive := .Values.archive }}
{{- $name := include "tidemark.nameWith" (list $ (printf "archive-%s" $key)) }}
{{- $defaults := dict "replicas" 1 "resources" (dict "requests" (dict "cpu" "1" "memory" "1536Mi")) }}
{{- $workload := dict "root" $ "name" $name "app" (printf "tidemark-archive-%s" $key)
  "values" (mergeOverwrite $defaults (deepCopy $archive)) "monitoring" (dict "metrics" 7392)
}}
---
apiVersion: apps/v1
kind: Deployment
{{ include "tidemark.metadata" (list $ $name) }}
spec:
  replicas: {{ $workload.values.replicas }}
  # The process serves its metrics before it has checked its table and its store. A wrong setup must halt a rollout.
  minReadySeconds: 15
  selector:
    matchLabels: {{ include "tidemark.selector" $workload }}
  template:
    {{- include "tidemark.pod" (list $workload "tidemark.archivePod") | nindent 4 }}
{{- include "tidemark.objects" $workload }}
{{- end }}
