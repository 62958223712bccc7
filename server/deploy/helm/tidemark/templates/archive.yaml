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

{{- define "tidemark.archiveMaintenancePod" }}
container:
  name: maintain
  command: [tidemark-archive, maintain, {{ quote .values.location }}]
  {{- with .values.expireAfter }}
  args: [{{ printf "--expire-after=%s" . | quote }}]
  {{- end }}
  volumeMounts: []
spec:
  restartPolicy: Never
  volumes: []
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

{{- with dig "maintenanceSchedule" "0 2 * * *" $archive }}
{{- /* The job has the archiver's service account, because that account may be what grants access to the store. */}}
{{- $account := dict "serviceAccount" (dict "name" (include "tidemark.serviceAccountName" $workload)) }}
{{- $job := dict "root" $ "name" (include "tidemark.nameWith" (list $ (printf "%s-maintain" $key)))
  "app" "tidemark-archive-maintenance" "values" (mergeOverwrite (deepCopy $workload.values) $account)
}}
---
apiVersion: batch/v1
kind: CronJob
{{- /* The alert rules find the task by this name. */}}
{{ include "tidemark.metadata" (list $ $job.name) }}
spec:
  schedule: {{ quote . }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: {{ int $.Values.jobs.deadlineSeconds }}
      template:
        {{- include "tidemark.pod" (list $job "tidemark.archiveMaintenancePod") | nindent 8 }}
{{- include "tidemark.objects" $job }}
{{- end }}
{{- end }}
