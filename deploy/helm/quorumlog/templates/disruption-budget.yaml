apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "quorumlog.name" . }}
  {{- include "quorumlog.metadata" . | nindent 2 }}
spec:
  # Also in a large cluster, because any two pods may have two of the three replicas of a partition.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "quorumlog.selector" . | nindent 6 }}
