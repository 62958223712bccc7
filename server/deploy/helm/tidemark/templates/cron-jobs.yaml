{{- $name := include "tidemark.name" . }}
{{- $prefix := ternary $name (printf "%s-tidemark" (trunc 36 $name)) (le (len $name) 45) }}
{{- $jobs := .Values.jobs }}
{{- range $task := list "backup" "prune" "verify" }}
{{- if (get $jobs $task).enabled }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  # At most 52 characters. The alert rules find the task by this name.
  name: {{ $prefix }}-{{ $task }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "tidemark.labels" $ | nindent 4 }}
spec:
  schedule: {{ (get $jobs $task).schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # No run starts while one is active, so one that hangs must end.
      activeDeadlineSeconds: {{ int $jobs.deadlineSeconds }}
      template:
        metadata:
          # Not the labels of the nodes, or the Services and the disruption budget would select these pods.
          labels:
            app.kubernetes.io/name: tidemark-job
            app.kubernetes.io/instance: {{ $.Release.Name | quote }}
        spec:
          restartPolicy: Never
          enableServiceLinks: false
          automountServiceAccountToken: false
          {{- with $jobs.serviceAccountName }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          securityContext:
            runAsNonRoot: true
            runAsUser: 7311
            runAsGroup: 7311
            fsGroup: 7311
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile:
              type: RuntimeDefault
          {{- with $.Values.image.pullSecrets }}
          imagePullSecrets: {{ toJson . }}
          {{- end }}
          containers:
            - name: {{ $task }}
              image: {{ printf "%s:%s" $.Values.image.repository ($.Values.image.tag | default $.Chart.AppVersion) | quote }}
              imagePullPolicy: {{ $.Values.image.pullPolicy }}
              command: [bash, /etc/tidemark/config/job.sh, {{ $task }}]
              {{- with $jobs.storeSecretName }}
              envFrom:
                - secretRef: {name: {{ quote . }}}
              {{- end }}
              env:
                {{- if ne $task "verify" }}
                - name: BACKUP_URL
                  value: {{ required "jobs.location is required" $jobs.location | quote }}
                {{- end }}
                {{- if eq $task "prune" }}
                - name: PRUNE_FLAGS
                  value: --keep {{ int $jobs.prune.keep }} --keep-within {{ $jobs.prune.keepWithin }}
                {{- else }}
                {{- if eq $task "backup" }}
                - name: BACKUP_TABLES
                  value: {{ required "jobs.backup.tables is required" (join " " $jobs.backup.tables) | quote }}
                {{- end }}
                - name: TIDEMARK_ADDRESS
                  value: {{ include "tidemark.clientHost" $ }}:7311
                - name: TIDEMARK_CA
                  value: /etc/tidemark/tls/ca.crt
                - name: TIDEMARK_TOKEN
                  valueFrom:
                    secretKeyRef:
                      name: {{ required "jobs.tokenSecretName is required" $jobs.tokenSecretName | quote }}
                      key: token
                {{- end }}
              resources: {{ toJson $jobs.resources }}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              volumeMounts:
                - {name: config, mountPath: /etc/tidemark/config, readOnly: true}
                - {name: tls, mountPath: /etc/tidemark/tls, readOnly: true}
          volumes:
            - name: config
              configMap:
                name: {{ $name }}
            # Without the node's key, which would make the job a cluster administrator.
            - name: tls
              secret:
                secretName: {{ include "tidemark.tlsSecret" $ }}
                items: [{key: ca.crt, path: ca.crt}]
{{- end }}
{{- end }}
