{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "tidemark.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "tidemark.selector" . | nindent 6 }}
      app.kubernetes.io/component: nodes
  endpoints:
    - port: admin
      scheme: https
      interval: {{ .Values.serviceMonitor.interval }}
      # The alert rules and the dashboard select by these labels.
      relabelings:
        - {action: replace, targetLabel: region, replacement: {{ quote .Values.region.name }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
      authorization:
        credentials:
          name: {{ required "serviceMonitor.tokenSecretName is required" .Values.serviceMonitor.tokenSecretName }}
          key: token
      tlsConfig:
        serverName: {{ include "tidemark.clientHost" . }}
        ca:
          secret:
            name: {{ include "tidemark.tlsSecret" . }}
            key: ca.crt
{{- end }}
