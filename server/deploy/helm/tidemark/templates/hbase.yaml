{{- if .Values.hbase.enabled }}
{{- $hbase := .Values.hbase }}
{{- $name := printf "%s-hbase" (include "tidemark.name" . | trunc 46 | trimSuffix "-") }}
{{- $domain := printf "%s.svc.%s" .Release.Namespace .Values.clusterDomain }}
{{- if and $hbase.insecure $hbase.tlsSecretName }}
{{- fail "hbase.insecure contradicts hbase.tlsSecretName" }}
{{- end }}
# The address that clients start from. Unlike a pod's, it never changes; old ZooKeeper clients resolve it only once.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "tidemark.hbaseSelector" . | nindent 4 }}
  ports:
    - {name: zookeeper, port: 2181, targetPort: zookeeper}
    - {name: rpc, port: 16020, targetPort: rpc}
---
# The names that the gateways advertise. A scanner lives in one gateway, so its calls must not be balanced.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-pods
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
    app.kubernetes.io/component: hbase
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "tidemark.hbaseSelector" . | nindent 4 }}
  ports:
    - {name: rpc, port: 16020, targetPort: rpc}
    - {name: metrics, port: 16030, targetPort: metrics}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
spec:
  replicas: {{ $hbase.replicas }}
  serviceName: {{ $name }}-pods
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "tidemark.hbaseSelector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "tidemark.hbaseSelector" . | nindent 8 }}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7311
        runAsGroup: 7311
        fsGroup: 7311
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - topologyKey: {{ .Values.zones.label }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "tidemark.hbaseSelector" . | nindent 14 }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      containers:
        - name: tidemark-hbase
          image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [tidemark-hbase]
          args:
            - --listen=0.0.0.0:16020
            - --zookeeper-listen=0.0.0.0:2181
            - --metrics-listen=0.0.0.0:16030
            - --advertise=$(POD_NAME).{{ $name }}-pods.{{ $domain }}:16020
            - --gateways={{ $name }}.{{ $domain }}:16020
            - --address={{ include "tidemark.clientHost" . }}:7311
            - --cluster={{ .Values.cluster }}
            - --ca=/etc/tidemark/tls/ca.crt
            {{- if $hbase.insecure }}
            - --insecure
            - --token-file=/etc/tidemark-hbase/tokens/token
            {{- else }}
            - --tls-ca=/etc/tidemark-hbase/tls/ca.crt
            - --tls-cert=/etc/tidemark-hbase/tls/tls.crt
            - --identities=/etc/tidemark-hbase/tokens/identities.toml
            {{- end }}
            {{- range $hbase.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          ports:
            - {name: zookeeper, containerPort: 2181}
            - {name: rpc, containerPort: 16020}
            - {name: metrics, containerPort: 16030}
          livenessProbe:
            httpGet: {port: metrics, path: /healthz}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {port: metrics, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          resources: {{ toJson $hbase.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: ca, mountPath: /etc/tidemark/tls, readOnly: true}
            - {name: tokens, mountPath: /etc/tidemark-hbase/tokens, readOnly: true}
            {{- if not $hbase.insecure }}
            - {name: tls, mountPath: /etc/tidemark-hbase/tls, readOnly: true}
            {{- end }}
      volumes:
        # Without the node's key, which would make the gateway a cluster administrator.
        - name: ca
          secret:
            secretName: {{ include "tidemark.tlsSecret" . }}
            items: [{key: ca.crt, path: ca.crt}]
        {{- if $hbase.insecure }}
        - name: tokens
          secret:
            secretName: {{ required "hbase.tokenSecretName is required" $hbase.tokenSecretName | quote }}
            defaultMode: 288 # 0440
        {{- else }}
        - name: tls
          secret:
            secretName: {{ required "hbase.tlsSecretName is required" $hbase.tlsSecretName | quote }}
            defaultMode: 288
        - name: tokens
          secret:
            secretName: {{ required "hbase.identitiesSecretName is required" $hbase.identitiesSecretName | quote }}
            defaultMode: 288
        {{- end }}
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "tidemark.selector" . | nindent 6 }}
      app.kubernetes.io/component: hbase
  endpoints:
    - port: metrics
      interval: {{ .Values.serviceMonitor.interval }}
{{- end }}
{{- end }}
