# Gives each pod the name that it advertises.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "quorumlog.name" . }}-nodes
  {{- include "quorumlog.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  # No pod is ready before the pods have found each other.
  publishNotReadyAddresses: true
  selector:
    {{- include "quorumlog.selector" . | nindent 4 }}
  ports:
    - {name: rpc, port: 7400, targetPort: rpc}
    - {name: streams, port: 7401, targetPort: streams}
    - {name: http, port: 7480, targetPort: http}
    - {name: gossip, port: 7946, targetPort: gossip}
    - {name: gossip-udp, port: 7946, targetPort: gossip-udp, protocol: UDP}
    {{- if .Values.kafka }}
    - {name: kafka, port: 9092, targetPort: kafka}
    {{- end }}
---
# The first address of a client. It leads to a ready pod, which names the leaders.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "quorumlog.name" . }}
  {{- include "quorumlog.metadata" . | nindent 2 }}
spec:
  selector:
    {{- include "quorumlog.selector" . | nindent 4 }}
  ports:
    - {name: rpc, port: 7400, targetPort: rpc}
    - {name: http, port: 7480, targetPort: http}
    {{- if .Values.kafka }}
    - {name: kafka, port: 9092, targetPort: kafka}
    {{- end }}
