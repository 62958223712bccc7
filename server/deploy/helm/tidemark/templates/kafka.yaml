{{- define "tidemark.kafkaPod" }}
{{- $kafka := .values }}
container:
  name: tidemark-kafka
  command: [tidemark-kafka]
  args:
    - {{ printf "--brokers=%s" $kafka.brokers | quote }}
    {{- range $kafka.topics }}
    - {{ printf "--topic=%s" . | quote }}
    {{- end }}
    - {{ printf "--group=%s" $kafka.group | quote }}
    - {{ printf "--table=%s" $kafka.table | quote }}
    {{- with $kafka.deadLetterTopic }}
    - {{ printf "--dead-letter-topic=%s" . | quote }}
    {{- end }}
    {{- if $kafka.configSecretName }}
    - --kafka-config=/etc/tidemark/kafka/kafka.properties
    {{- end }}
    - --token-file=/etc/tidemark/token/token
    {{- include "tidemark.gatewayArgs" . | nindent 4 }}
  {{- include "tidemark.gatewayProbes" (list "/metrics" "/metrics") | nindent 2 }}
  volumeMounts:
    - {name: ca, mountPath: /etc/tidemark/ca, readOnly: true}
    - {name: token, mountPath: /etc/tidemark/token, readOnly: true}
    {{- if $kafka.configSecretName }}
    - {name: kafka, mountPath: /etc/tidemark/kafka, readOnly: true}
    {{- end }}
spec:
  volumes:
    {{- include "tidemark.caVolume" . | nindent 4 }}
    - {name: token, secret: {secretName: {{ quote $kafka.tokenSecretName }}, defaultMode: 0440}}
    {{- with $kafka.configSecretName }}
    - {name: kafka, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
    {{- end }}
{{- end }}

{{- range $key, $kafka := .Values.kafka }}
{{- $name := include "tidemark.nameWith" (list $ (printf "kafka-%s" $key)) }}
{{- $defaults := dict "replicas" 2 "resources" (dict "requests" (dict "cpu" "1" "memory" "512Mi")) }}
{{- $workload := dict "root" $ "name" $name "app" (printf "tidemark-kafka-%s" $key)
  "values" (mergeOverwrite $defaults (deepCopy $kafka)) "monitoring" (dict "metrics" 7390)
}}
---
apiVersion: apps/v1
kind: Deployment
{{ include "tidemark.metadata" (list $ $name) }}
spec:
  replicas: {{ $workload.values.replicas }}
  # The process serves its metrics before it has checked its topics and its table. A wrong setup must halt a rollout.
  minReadySeconds: 15
  selector:
    matchLabels: {{ include "tidemark.selector" $workload }}
  template:
    {{- include "tidemark.pod" (list $workload "tidemark.kafkaPod") | nindent 4 }}
{{- include "tidemark.objects" $workload }}
{{- end }}
