# The pods' DNS names. A pod needs its name before it is ready, and while it drains.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tidemark.name" . }}-nodes
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "tidemark.selector" . | nindent 4 }}
  ports:
    - {name: grpc, port: 7311, targetPort: grpc}
    - {name: admin, port: 7312, targetPort: admin}
---
# The address that clients start from, and the web console.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tidemark.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "tidemark.selector" . | nindent 4 }}
  ports:
    - {name: grpc, port: 7311, targetPort: grpc}
    - {name: admin, port: 7312, targetPort: admin}
{{- if .Values.peerService.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tidemark.name" . }}-peers
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.peerService.annotations }}
spec:
  type: {{ .Values.peerService.type }}
  {{- with .Values.peerService.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector:
    {{- include "tidemark.selector" . | nindent 4 }}
  ports:
    - {name: grpc, port: 7311, targetPort: grpc}
{{- end }}
