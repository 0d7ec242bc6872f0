apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "quorumlog.name" . }}
  {{- include "quorumlog.metadata" . | nindent 2 }}
data:
  quorumlog.toml: |
    {{- include "quorumlog.config" . | trim | nindent 4 }}
