{{- if .Values.rackLabel }}
{{- if not (include "quorumlog.account" .) }}
{{- fail "rackLabel needs an account that may read machines: set serviceAccount.create or serviceAccount.name" }}
{{- end }}
# Lets the init container read the labels of its machine.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "quorumlog.globalName" . }}
  {{- include "quorumlog.labels" . | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "quorumlog.globalName" . }}
  {{- include "quorumlog.labels" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "quorumlog.globalName" . }}
subjects:
  - kind: ServiceAccount
    name: {{ include "quorumlog.account" . | quote }}
    namespace: {{ .Release.Namespace | quote }}
{{- end }}
