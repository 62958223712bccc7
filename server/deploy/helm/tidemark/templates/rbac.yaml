apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "tidemark.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
---
# A stopping pod reads the number of replicas, to tell a restart from a scale-down.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "tidemark.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ include "tidemark.name" . }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "tidemark.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "tidemark.name" . }}
subjects:
  - kind: ServiceAccount
    name: {{ include "tidemark.name" . }}
    namespace: {{ .Release.Namespace }}
---
# A starting pod reads the zone of its Kubernetes node.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}:{{ include "tidemark.name" . }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Namespace }}:{{ include "tidemark.name" . }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ .Release.Namespace }}:{{ include "tidemark.name" . }}
subjects:
  - kind: ServiceAccount
    name: {{ include "tidemark.name" . }}
    namespace: {{ .Release.Namespace }}
