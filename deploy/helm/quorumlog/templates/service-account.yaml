{{- $account := .Values.serviceAccount | default dict }}
{{- if and $account.annotations (not $account.create) }}
{{- fail "serviceAccount.annotations apply only to an account that the chart creates: set serviceAccount.create" }}
{{- end }}
{{- if $account.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "quorumlog.account" . | quote }}
  {{- include "quorumlog.metadata" . | nindent 2 }}
  annotations: {{ $account.annotations | default dict | toJson }}
{{- end }}
