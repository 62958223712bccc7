{{- $name := include "tidemark.name" . }}
{{- $account := include "tidemark.serviceAccountName" (dict "root" . "name" $name "values" .Values.nodes) -}}
# A stopping node reads the number of replicas, to tell a restart from a scale-down. A seed records its first start.
# The Role, its binding and the account outlast `helm uninstall`, so that the pods can learn of it.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "tidemark.metadata" (list . $name) }}
  annotations: {helm.sh/resource-policy: keep}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-seeds], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "tidemark.metadata" (list . $name) }}
  annotations: {helm.sh/resource-policy: keep}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ .Release.Namespace }}}
---
# A starting node reads the zone of its Kubernetes node.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}:{{ $name }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Namespace }}:{{ $name }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "{{ .Release.Namespace }}:{{ $name }}"}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ .Release.Namespace }}}
