{{- define "tidemark.hbasePod" }}
{{- $hbase := .values }}
{{- $domain := printf "%s.svc.%s" .root.Release.Namespace .root.Values.clusterDomain }}
{{- if and $hbase.insecure $hbase.tlsSecretName }}
{{- fail "hbase.insecure contradicts hbase.tlsSecretName" }}
{{- end }}
container:
  name: tidemark-hbase
  command: [tidemark-hbase]
  args:
    - --listen={{ .root.Values.listenAddress }}:16020
    - --zookeeper-listen={{ .root.Values.listenAddress }}:2181
    # A scanner lives in one gateway, so its calls must not be balanced.
    - --advertise=$(POD_NAME).{{ .name }}-pods.{{ $domain }}:16020
    - --gateways={{ .name }}.{{ $domain }}:16020
    {{- if $hbase.insecure }}
    - --insecure
    - --token-file=/etc/tidemark/tokens/token
    {{- else }}
    - --tls-ca=/etc/tidemark/tls/ca.crt
    - --tls-cert=/etc/tidemark/tls/tls.crt
    - --identities=/etc/tidemark/tokens/identities.toml
    {{- end }}
    {{- include "tidemark.gatewayArgs" . | nindent 4 }}
  env:
    - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  {{- include "tidemark.gatewayProbes" (list "/healthz" "/readyz") | nindent 2 }}
  volumeMounts:
    - {name: ca, mountPath: /etc/tidemark/ca, readOnly: true}
    - {name: tokens, mountPath: /etc/tidemark/tokens, readOnly: true}
    {{- if not $hbase.insecure }}
    - {name: tls, mountPath: /etc/tidemark/tls, readOnly: true}
    {{- end }}
spec:
  volumes:
    {{- include "tidemark.caVolume" . | nindent 4 }}
    {{- if not $hbase.insecure }}
    - name: tls
      secret:
        secretName: {{ required "hbase.tlsSecretName is required" $hbase.tlsSecretName | quote }}
        defaultMode: 0440
    {{- end }}
    {{- $tokens := ternary "tokenSecretName" "identitiesSecretName" $hbase.insecure }}
    - name: tokens
      secret:
        secretName: {{ required (printf "hbase.%s is required" $tokens) (get $hbase $tokens) | quote }}
        defaultMode: 0440
{{- end }}

{{- if .Values.hbase.enabled }}
{{- $name := include "tidemark.nameWith" (list . "hbase") }}
{{- $workload := dict "root" . "name" $name "app" "tidemark-hbase" "values" .Values.hbase
  "ports" (dict "zookeeper" 2181 "rpc" 16020) "monitoring" (dict "metrics" 16030)
}}
apiVersion: apps/v1
kind: StatefulSet
{{ include "tidemark.metadata" (list . $name) }}
spec:
  replicas: {{ .Values.hbase.replicas }}
  serviceName: {{ $name }}-pods
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "tidemark.selector" $workload }}
  template:
    {{- include "tidemark.pod" (list $workload "tidemark.hbasePod") | nindent 4 }}
{{- /* Unlike a pod's address, this one never changes; old ZooKeeper clients resolve it only once. */}}
{{- include "tidemark.service" (list $workload (dict "name" $name "ports" $workload.ports)) }}
{{- include "tidemark.objects" $workload }}
{{- end }}
