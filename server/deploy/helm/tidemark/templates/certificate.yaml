{{- if .Values.tls.certManager.enabled }}
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "tidemark.metadata" (list . (include "tidemark.name" .)) }}
spec:
  secretName: {{ include "tidemark.tlsSecret" . }}
  {{- $_ := required "tls.certManager.issuerRef.name is required" .Values.tls.certManager.issuerRef.name }}
  issuerRef: {{ toJson .Values.tls.certManager.issuerRef }}
  commonName: {{ .Values.region.name | quote }}
  uris:
    - tidemark://{{ .Values.cluster }}/node/{{ .Values.region.name }}
  dnsNames:
    - {{ include "tidemark.clientHost" . }}
    - "*.{{ include "tidemark.podDomain" . }}"
    # For kubectl port-forward.
    - localhost
    {{- range .Values.tls.certManager.dnsNames }}
    - {{ quote . }}
    {{- end }}
  usages: [digital signature, server auth, client auth]
  privateKey:
    algorithm: ECDSA
    encoding: PKCS8
    rotationPolicy: Always
{{- end }}
