{{- define "tidemark.jobPod" }}
{{- $jobs := .values }}
container:
  name: {{ .task }}
  {{- if eq .task "restore" }}
  command: [tidemark, backup, restore, --from, $(BACKUP_URL)]
  args: {{ required "jobs.restore.args is required" ($jobs.restore.args | default nil) | toJson }}
  {{- else }}
  command: [bash, /etc/tidemark/config/job.sh, {{ .task }}]
  {{- end }}
  env:
    {{- if hasPrefix "verify" .task }}
    - {name: VERIFY_SINCE, value: {{ quote $jobs.verify.since }}}
    - {name: VERIFY_RATE, value: {{ quote $jobs.verify.rate }}}
    - {name: PROGRESS_URL, value: {{ $jobs.verify.progressLocation | default $jobs.location | quote }}}
    {{- else }}
    - {name: BACKUP_URL, value: {{ required "jobs.location is required" $jobs.location | quote }}}
    {{- end }}
    {{- if eq .task "backup" }}
    - {name: BACKUP_TABLES, value: {{ required "jobs.backup.tables is required" (join " " $jobs.backup.tables) | quote }}}
    {{- end }}
    {{- if eq .task "prune" }}
    - {name: PRUNE_FLAGS, value: "--keep {{ int $jobs.prune.keep }} --keep-within {{ $jobs.prune.keepWithin }}"}
    {{- end }}
    - {name: TIDEMARK_ADDRESS, value: "{{ include "tidemark.clientHost" .root }}:7311"}
    - {name: TIDEMARK_CLUSTER, value: {{ quote .root.Values.cluster }}}
    - {name: TIDEMARK_CA, value: /etc/tidemark/ca/ca.crt}
    - {name: TIDEMARK_TOKEN_FILE, value: /etc/tidemark/token/token}
  volumeMounts:
    - {name: ca, mountPath: /etc/tidemark/ca, readOnly: true}
    - {name: config, mountPath: /etc/tidemark/config, readOnly: true}
    - {name: token, mountPath: /etc/tidemark/token, readOnly: true}
spec:
  restartPolicy: Never
  volumes:
    {{- include "tidemark.caVolume" . | nindent 4 }}
    - {name: config, configMap: {name: {{ include "tidemark.name" .root }}}}
    {{- /* Unlike a variable, a file follows its Secret, so a job that runs for hours gets a renewed token. */}}
    - name: token
      secret:
        {{- if eq .task "restore" }}
        secretName: {{ required "jobs.restore.tokenSecretName is required" $jobs.restore.tokenSecretName | quote }}
        {{- else }}
        secretName: {{ required "jobs.tokenSecretName is required" $jobs.tokenSecretName | quote }}
        {{- end }}
        defaultMode: 0440
{{- end }}

{{- $jobs := .Values.jobs }}
{{- $workload := dict "root" . "name" (include "tidemark.nameWith" (list . "jobs")) "app" "tidemark-job" "values" $jobs }}
{{- range $task := list "backup" "prune" "verify" "verify-full" "restore" }}
{{- if (get $jobs (trimSuffix "-full" $task)).enabled }}
{{- $_ := set $workload "task" $task }}
---
apiVersion: batch/v1
kind: CronJob
{{- /* The alert rules find the task by this name. */}}
{{ include "tidemark.metadata" (list $ (include "tidemark.nameWith" (list $ $task))) }}
spec:
  {{- if eq $task "restore" }}
  suspend: true
  schedule: "@yearly"
  {{- else if eq $task "verify-full" }}
  schedule: {{ $jobs.verify.fullSchedule | quote }}
  {{- else }}
  schedule: {{ (get $jobs $task).schedule | quote }}
  {{- end }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      {{- if ne $task "restore" }}
      # No run starts while one is active, so one that hangs must end.
      activeDeadlineSeconds: {{ int $jobs.deadlineSeconds }}
      {{- end }}
      template:
        {{- include "tidemark.pod" (list $workload "tidemark.jobPod") | nindent 8 }}
{{- end }}
{{- end }}
{{- if $workload.task }}
{{- include "tidemark.objects" $workload }}
{{- end }}
