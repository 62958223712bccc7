{{- define "tidemark.nodePod" }}
{{- $values := .root.Values }}
annotations:
  checksum/config: {{ print (include "tidemark.settings" .root) (.root.Files.Glob "scripts/*").AsConfig | sha256sum }}
spread: {minDomains: 3, whenUnsatisfiable: DoNotSchedule}
container:
  name: tidemarkd
  command: [bash, /etc/tidemark/config/run.sh]
  env:
    - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
    - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
    - {name: ZONE_LABEL, value: {{ quote $values.zones.label }}}
    - {name: JOIN_ADDRESS, value: "{{ include "tidemark.clientHost" .root }}:7311"}
    - {name: RESTART_WAIT_SECONDS, value: "{{ int $values.termination.restartWaitSeconds }}"}
    - {name: TIDEMARK_CONFIG, value: /etc/tidemark/config/tidemark.toml}
    - {name: TIDEMARK_LISTEN__ADVERTISE, value: "$(POD_NAME).{{ include "tidemark.podDomain" .root }}:7311"}
    # For the tidemark command, in run.sh and in kubectl exec.
    - {name: TIDEMARK_ADDRESS, value: "localhost:7311"}
    - {name: TIDEMARK_CA, value: /etc/tidemark/tls/ca.crt}
    - {name: TIDEMARK_CERT, value: /etc/tidemark/tls/tls.crt}
    - {name: TIDEMARK_KEY, value: /etc/tidemark/tls/tls.key}
  # A new node tries to join for five minutes, and any node first reads its Raft log. While another node is away, that
  # log can grow to hundreds of gigabytes, so the probe allows two hours.
  startupProbe:
    httpGet: {scheme: HTTPS, port: admin, path: /healthz}
    periodSeconds: 5
    timeoutSeconds: 5
    failureThreshold: 1440
    terminationGracePeriodSeconds: 60
  livenessProbe:
    httpGet: {scheme: HTTPS, port: admin, path: /healthz}
    periodSeconds: 10
    timeoutSeconds: 5
    failureThreshold: 6
    terminationGracePeriodSeconds: 60
  # A rollout stops the next pod only after the replicas of this one have caught up.
  readinessProbe:
    httpGet: {scheme: HTTPS, port: admin, path: "/readyz?caught-up"}
    periodSeconds: 5
    timeoutSeconds: 5
    failureThreshold: 2
  volumeMounts:
    - {name: data, mountPath: /var/lib/tidemark}
    - {name: config, mountPath: /etc/tidemark/config, readOnly: true}
    - {name: tls, mountPath: /etc/tidemark/tls, readOnly: true}
    - {name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
spec:
  terminationGracePeriodSeconds: {{ int $values.termination.gracePeriodSeconds }}
  affinity:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {{ include "tidemark.selector" . }}
  volumes:
    - {name: config, configMap: {name: {{ .name }}}}
    - {name: tls, secret: {secretName: {{ include "tidemark.tlsSecret" .root }}, defaultMode: 0440}}
    # The kubelet renews a token once a day, but not in a terminating pod. The default one may expire within an hour.
    - name: account
      projected:
        sources:
          - serviceAccountToken: {path: token, expirationSeconds: {{ add $values.termination.gracePeriodSeconds 90000 }}}
          - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
          - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
{{- end }}

{{- define "tidemark.nodeEndpoint" -}}
port: admin
scheme: https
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
    secret: {name: {{ include "tidemark.tlsSecret" . }}, key: ca.crt}
{{- end }}

{{- $name := include "tidemark.name" . }}
{{- $ports := dict "grpc" 7311 }}
{{- if .Values.influx.enabled }}{{ $_ := set $ports "influx" 8086 }}{{ end }}
{{- $workload := dict "root" . "name" $name "app" "tidemark" "values" .Values.nodes "ports" $ports
  "monitoring" (dict "admin" 7312) "external" .Values.peerService
  "headlessName" (printf "%s-nodes" $name) "endpoint" "tidemark.nodeEndpoint"
  "accountAnnotations" (dict "helm.sh/resource-policy" "keep")
-}}

apiVersion: apps/v1
kind: StatefulSet
{{ include "tidemark.metadata" (list . $name) }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $workload.headlessName }}
  # No pod is ready until a majority runs, so they cannot start one by one.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{ include "tidemark.selector" $workload }}
  template:
    {{- include "tidemark.pod" (list $workload "tidemark.nodePod") | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
{{- include "tidemark.service" (list $workload (dict "name" $name "ports" (merge dict $ports $workload.monitoring))) }}
{{- include "tidemark.externalService" (list $workload (printf "%s-peers" $name) dict) }}
{{- include "tidemark.objects" $workload }}
