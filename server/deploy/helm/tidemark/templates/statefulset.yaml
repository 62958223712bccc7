{{- $name := include "tidemark.name" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tidemark.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-nodes
  # No pod is ready until a majority runs, so they cannot start one by one.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "tidemark.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "tidemark.selector" . | nindent 8 }}
      annotations:
        checksum/config: {{ include (print .Template.BasePath "/configmap.yaml") . | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      # tidemarkd would reject variables such as TIDEMARK_SERVICE_HOST as unknown settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ int .Values.termination.gracePeriodSeconds }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7311
        runAsGroup: 7311
        fsGroup: 7311
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - topologyKey: {{ .Values.zones.label }}
          maxSkew: 1
          minDomains: 3
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              {{- include "tidemark.selector" . | nindent 14 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "tidemark.selector" . | nindent 20 }}
      {{- range $field, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
      {{- with $value }}
      {{ $field }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      containers:
        - name: tidemarkd
          image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [bash, /etc/tidemark/config/run.sh]
          {{- with .Values.witnessSecretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: ZONE_LABEL
              value: {{ .Values.zones.label | quote }}
            - name: BOOTSTRAP
              value: {{ .Values.bootstrap | quote }}
            - name: JOIN_ADDRESS
              value: {{ include "tidemark.clientHost" . }}:7311
            - name: RESTART_WAIT_SECONDS
              value: {{ int .Values.termination.restartWaitSeconds | quote }}
            - name: TIDEMARK_CONFIG
              value: /etc/tidemark/config/tidemark.toml
            - name: TIDEMARK_LISTEN__ADVERTISE
              value: $(POD_NAME).{{ include "tidemark.podDomain" . }}:7311
            # For the tidemark command, in run.sh and in kubectl exec.
            - name: TIDEMARK_ADDRESS
              value: localhost:7311
            - name: TIDEMARK_CA
              value: /etc/tidemark/tls/ca.crt
            - name: TIDEMARK_CERT
              value: /etc/tidemark/tls/tls.crt
            - name: TIDEMARK_KEY
              value: /etc/tidemark/tls/tls.key
          ports:
            - {name: grpc, containerPort: 7311}
            - {name: admin, containerPort: 7312}
          # A new node tries to join for five minutes, and any node first reads its Raft log.
          startupProbe:
            httpGet: {scheme: HTTPS, port: admin, path: /healthz}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 180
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
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /var/lib/tidemark}
            - {name: config, mountPath: /etc/tidemark/config, readOnly: true}
            - {name: tls, mountPath: /etc/tidemark/tls, readOnly: true}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        - name: tls
          secret:
            secretName: {{ include "tidemark.tlsSecret" . }}
            defaultMode: 288 # 0440
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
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
