{{/* The objects around a workload; _workload.tpl describes the argument. */}}

{{/*
A Service of (list WORKLOAD SERVICE). SERVICE has a name and ports, and may have more fields in spec. With `headless`,
it names the pods even when they are not ready, and Prometheus finds them through it.
*/}}
{{- define "tidemark.service" }}
{{- $workload := first . }}
{{- $service := last . }}
---
apiVersion: v1
kind: Service
{{ include "tidemark.metadata" (list $workload.root $service.name) }}
  {{- if $service.headless }}
    app.kubernetes.io/component: {{ $workload.app }}
  {{- end }}
  {{- with $service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  ipFamilyPolicy: PreferDualStack
  {{- if $service.headless }}
  clusterIP: None
  publishNotReadyAddresses: true
  {{- end }}
  {{- with $service.spec }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  selector: {{ include "tidemark.selector" $workload }}
  ports:
    {{- range $name, $port := $service.ports }}
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}}
    {{- end }}
{{- end }}

{{/* The Service for other networks, of (list WORKLOAD NAME SPEC). */}}
{{- define "tidemark.externalService" }}
{{- $workload := first . }}
{{- $external := $workload.external }}
{{- if $external.enabled }}
{{- $spec := merge (dict "type" $external.type) (last .) }}
{{- $annotations := deepCopy ($external.annotations | default dict) }}
{{- if eq $external.type "LoadBalancer" }}
{{- $ranges := required "a load balancer needs loadBalancerSourceRanges" $external.loadBalancerSourceRanges }}
{{- $_ := set $spec "loadBalancerSourceRanges" $ranges }}
{{- if $external.internal }}
{{- $annotations = merge $annotations (dict
  "service.beta.kubernetes.io/azure-load-balancer-internal" "true"
  "service.beta.kubernetes.io/aws-load-balancer-internal" "true"
  "service.beta.kubernetes.io/aws-load-balancer-scheme" "internal"
  "networking.gke.io/load-balancer-type" "Internal"
) }}
{{- end }}
{{- end }}
{{- $service := dict "name" (index . 1) "ports" $workload.ports "spec" $spec "annotations" $annotations }}
{{- include "tidemark.service" (list $workload $service) }}
{{- end }}
{{- end }}

{{- define "tidemark.networkPolicy" }}
{{- $policy := .root.Values.networkPolicy }}
{{- if $policy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "tidemark.metadata" (list .root .name) }}
spec:
  podSelector:
    matchLabels: {{ include "tidemark.selector" . }}
  policyTypes: [Ingress]
  {{- if or .ports $policy.monitoring | and .monitoring }}
  ingress:
    {{- if .ports }}
    - ports:
        {{- range .ports }}
        - port: {{ . }}
        {{- end }}
      {{- /* Kubernetes replaces the source of a connection from outside, so only the balancer can check it. */}}
      {{- if not (.external).enabled }}
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/instance: {{ quote .root.Release.Name }}}
        {{- range $policy.clients }}
        - {{ toJson . }}
        {{- end }}
      {{- end }}
    {{- end }}
    {{- /* An empty `from` would admit everyone. */}}
    {{- if $policy.monitoring }}
    - ports:
        {{- range .monitoring }}
        - port: {{ . }}
        {{- end }}
      from: {{ toJson $policy.monitoring }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* `endpoint` replaces the default way to scrape a workload. */}}
{{- define "tidemark.serviceMonitor" }}
{{- $monitor := .root.Values.serviceMonitor }}
{{- if $monitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "tidemark.metadata" (list .root .name) }}
    {{- with $monitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The alert rules select the job `tidemark`, and need a job for each Kafka group.
  jobLabel: app.kubernetes.io/component
  selector:
    matchLabels:
      app.kubernetes.io/instance: {{ quote .root.Release.Name }}
      app.kubernetes.io/component: {{ .app }}
  endpoints:
    - interval: {{ $monitor.interval }}
      {{- if .endpoint }}
      {{- include .endpoint .root | nindent 6 }}
      {{- else }}
      port: metrics
      {{- end }}
{{- end }}
{{- end }}

{{/* What every workload has, and with `monitoring` also what one has that runs all the time. */}}
{{- define "tidemark.objects" }}
{{- $account := (include "tidemark.podValues" . | fromJson).serviceAccount }}
{{- if not $account.name }}
---
apiVersion: v1
kind: ServiceAccount
{{ include "tidemark.metadata" (list .root .name) }}
  annotations: {{ merge dict ($account.annotations | default dict) (.accountAnnotations | default dict) | toJson }}
{{- end }}
{{- include "tidemark.networkPolicy" . }}
{{- if .monitoring }}
{{- $ports := merge dict (.ports | default dict) .monitoring }}
{{- $name := .headlessName | default (printf "%s-pods" .name) }}
{{- include "tidemark.service" (list . (dict "name" $name "ports" $ports "headless" true)) }}
{{- include "tidemark.serviceMonitor" . }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "tidemark.metadata" (list .root .name) }}
spec:
  # Any two nodes of different zones may hold a majority of some tablet's replicas.
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "tidemark.selector" . }}
{{- end }}
{{- end }}
