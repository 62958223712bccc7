{{- if .Values.sql.enabled }}
{{- $sql := .Values.sql }}
{{- $name := printf "%s-sql" (include "tidemark.name" . | trunc 46 | trimSuffix "-") }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
    app.kubernetes.io/component: sql
spec:
  # A request to cancel comes on a new connection, which must reach the same pod.
  sessionAffinity: ClientIP
  selector:
    {{- include "tidemark.sqlSelector" . | nindent 4 }}
  ports:
    - {name: sql, port: 7432, targetPort: sql}
    - {name: metrics, port: 7433, targetPort: metrics}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
spec:
  replicas: {{ $sql.replicas }}
  selector:
    matchLabels:
      {{- include "tidemark.sqlSelector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "tidemark.sqlSelector" . | nindent 8 }}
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
              {{- include "tidemark.sqlSelector" . | nindent 14 }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      containers:
        - name: tidemark-sql
          image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [tidemark-sql]
          args:
            - --listen=0.0.0.0:7432
            - --metrics-listen=0.0.0.0:7433
            - --address={{ include "tidemark.clientHost" . }}:7311
            - --cluster={{ .Values.cluster }}
            - --ca=/etc/tidemark/tls/ca.crt
            - --tls-cert=/etc/tidemark-sql/tls/tls.crt
            {{- range $sql.extraArgs }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: sql, containerPort: 7432}
            - {name: metrics, containerPort: 7433}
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
          resources: {{ toJson $sql.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: ca, mountPath: /etc/tidemark/tls, readOnly: true}
            - {name: tls, mountPath: /etc/tidemark-sql/tls, readOnly: true}
      volumes:
        # Without the node's key, which would make the gateway a cluster administrator.
        - name: ca
          secret:
            secretName: {{ include "tidemark.tlsSecret" . }}
            items: [{key: ca.crt, path: ca.crt}]
        - name: tls
          secret:
            secretName: {{ required "sql.tlsSecretName is required" $sql.tlsSecretName | quote }}
            defaultMode: 288 # 0440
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
      app.kubernetes.io/component: sql
  endpoints:
    - port: metrics
      interval: {{ .Values.serviceMonitor.interval }}
{{- end }}
{{- end }}
