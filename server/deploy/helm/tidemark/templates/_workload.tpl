{{/*
What all workloads share. A workload is a dict:

  root        the chart's context
  name        the name of its objects
  app         its label app.kubernetes.io/name, which keeps other workloads out of its Services
  values      its section of the values
  ports       name to number, for clients
  monitoring  the same, for Prometheus and operators
  external    the values of the Service that offers those ports to other networks, if it can have one
*/}}

{{- define "tidemark.selector" -}}
{{ dict "app.kubernetes.io/name" .app "app.kubernetes.io/instance" .root.Release.Name | toJson }}
{{- end }}

{{/* The pod values of the top level, merged with the workload's. */}}
{{- define "tidemark.podValues" -}}
{{- $merged := dict "priorityClassName" (.values.priorityClassName | default .root.Values.priorityClassName) }}
{{- range $key := list "podLabels" "podAnnotations" "serviceAccount" "podSecurityContext" "securityContext" "resources"
  "nodeSelector" "affinity"
}}
{{- $all := get $.root.Values $key | default dict | deepCopy }}
{{- $_ := set $merged $key (mergeOverwrite $all (get $.values $key | default dict | deepCopy)) }}
{{- end }}
{{- range $key := list "tolerations" "extraEnv" "extraEnvFrom" "extraVolumes" "extraVolumeMounts" }}
{{- $_ := set $merged $key (concat (get $.root.Values $key | default list) (get $.values $key | default list)) }}
{{- end }}
{{- toJson $merged }}
{{- end }}

{{- define "tidemark.serviceAccountName" -}}
{{ (include "tidemark.podValues" . | fromJson).serviceAccount.name | default .name }}
{{- end }}

{{/*
The pod template of (list WORKLOAD TEMPLATE). The named template gives the workload's own container and spec, and may
give annotations and the rules of its spread over the zones.
*/}}
{{- define "tidemark.pod" -}}
{{- $workload := first . }}
{{- $root := $workload.root }}
{{- $own := include (last .) $workload | fromYaml }}
{{- with $own.Error }}{{ fail . }}{{ end }}
{{- $values := include "tidemark.podValues" $workload | fromJson }}
{{- $selector := include "tidemark.selector" $workload | fromJson }}

{{- $ports := list }}
{{- range $name, $port := merge dict ($workload.ports | default dict) ($workload.monitoring | default dict) }}
{{- $ports = append $ports (dict "name" $name "containerPort" $port) }}
{{- end }}
{{- $container := mergeOverwrite $own.container (dict
  "image" (printf "%s:%s" $root.Values.image.repository ($root.Values.image.tag | default $root.Chart.AppVersion))
  "imagePullPolicy" $root.Values.image.pullPolicy
  "ports" $ports
  "env" (concat ($own.container.env | default list) ($values.extraEnv | default list))
  "envFrom" $values.extraEnvFrom
  "resources" $values.resources
  "securityContext" $values.securityContext
  "volumeMounts" (concat $own.container.volumeMounts ($values.extraVolumeMounts | default list))
) }}
{{- if $workload.ports }}
{{- /* Services keep sending new connections to a deleted pod for a moment. */}}
{{- $_ := set $container "lifecycle" (dict "preStop" (dict "exec" (dict "command" (list "sleep" "5")))) }}
{{- end }}

{{- $spread := dict "topologyKey" $root.Values.zones.label "maxSkew" 1 "labelSelector" (dict "matchLabels" $selector) }}
{{- /* Otherwise a pool that the pods may not use counts as a zone. AKS gives a pool without zones the zone 0. */}}
{{- $_ := set $spread "nodeTaintsPolicy" "Honor" }}
{{- $spread = merge $spread ($own.spread | default (dict "whenUnsatisfiable" "ScheduleAnyway")) }}
{{- $spec := mergeOverwrite (dict "automountServiceAccountToken" false) $own.spec (dict
  "serviceAccountName" (include "tidemark.serviceAccountName" $workload)
  "enableServiceLinks" false
  "securityContext" $values.podSecurityContext
  "imagePullSecrets" $root.Values.image.pullSecrets
  "topologySpreadConstraints" (list $spread)
  "volumes" (concat $own.spec.volumes ($values.extraVolumes | default list))
) (pick $values "nodeSelector" "affinity" "tolerations" "priorityClassName") }}
{{- range $fields := list $container $spec }}
{{- range $key, $value := $fields }}
{{- if and (empty $value) (not (kindIs "bool" $value)) }}{{ $_ := unset $fields $key }}{{ end }}
{{- end }}
{{- end -}}

metadata:
  labels: {{ merge dict $selector $values.podLabels | toJson }}
  annotations: {{ merge dict ($own.annotations | default dict) $values.podAnnotations | toJson }}
spec:
  {{- set $spec "containers" (list $container) | toYaml | nindent 2 }}
{{- end }}

{{/* The cluster's CA, without the node's key, which would make a client an administrator. */}}
{{- define "tidemark.caVolume" -}}
- name: ca
  secret:
    secretName: {{ include "tidemark.tlsSecret" .root }}
    items: [{key: ca.crt, path: ca.crt}]
{{- end }}

{{/* The flags with which ingest and the gateways reach the regions, and serve their metrics. */}}
{{- define "tidemark.gatewayArgs" -}}
- --address={{ include "tidemark.clientHost" .root }}:7311
{{- range .root.Values.peerAddresses }}
- {{ printf "--region-addresses=%s" . | quote }}
{{- end }}
- --cluster={{ .root.Values.cluster }}
- --ca=/etc/tidemark/ca/ca.crt
- --metrics-listen={{ .root.Values.listenAddress }}:{{ .monitoring.metrics }}
{{- range .values.extraArgs }}
- {{ quote . }}
{{- end }}
{{- end }}

{{/* The probes of a gateway, from (list LIVENESS_PATH READINESS_PATH). */}}
{{- define "tidemark.gatewayProbes" -}}
livenessProbe: {httpGet: {port: metrics, path: {{ first . }}}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
readinessProbe: {httpGet: {port: metrics, path: {{ last . }}}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 2}
{{- end }}
