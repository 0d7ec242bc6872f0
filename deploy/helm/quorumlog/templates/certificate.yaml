{{- if .Values.tls.issuerRef }}
{{- $name := include "quorumlog.name" . }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  {{- include "quorumlog.metadata" . | nindent 2 }}
spec:
  secretName: {{ required "tls.issuerRef needs tls.secretName: set it to a name for the new Secret" .Values.tls.secretName | quote }}
  issuerRef:
    {{- toYaml .Values.tls.issuerRef | nindent 4 }}
  commonName: {{ $name }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - node.quorumlog.internal
    - "*.{{ include "quorumlog.domain" . }}"
    - {{ $name }}
    - {{ $name }}.{{ .Release.Namespace }}
    - {{ $name }}.{{ .Release.Namespace }}.svc
    - {{ $name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
    # For the console behind `kubectl port-forward`.
    - localhost
{{- end }}
