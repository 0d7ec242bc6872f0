{{- if include "quorumlog.guardsUpdates" . }}
# An update of a Parallel StatefulSet deletes the last pod without a look at the others, and ignores
# the disruption budget. This policy refuses that deletion, and the controller repeats it later.
#
# Helm keeps both objects: when the last binding for StatefulSets is deleted, an API server stops
# watching them for good (kubernetes/kubernetes#130887). They have no effect without the annotation
# of the StatefulSet.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ include "quorumlog.globalName" . }}
  {{- include "quorumlog.labels" . | nindent 2 }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  paramKind: {apiVersion: apps/v1, kind: StatefulSet}
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ .Release.Namespace | quote }}}
    objectSelector:
      matchLabels:
        {{- include "quorumlog.selector" . | nindent 8 }}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [DELETE]}
  matchConditions:
    # People, evictions and the kubelet can still delete pods.
    - name: by-the-controller
      expression: >-
        request.userInfo.username in
        ['system:serviceaccount:kube-system:statefulset-controller', 'system:kube-controller-manager']
    # The uid differs if the API server still has an earlier StatefulSet of this name.
    - name: is-guarded
      expression: >-
        params.metadata.?annotations[?'quorumlog/guard-updates'].hasValue() &&
        oldObject.metadata.?ownerReferences.orValue([]).exists(o, o.uid == params.metadata.uid)
  variables:
    - name: isReady
      expression: >-
        oldObject.status.?conditions.orValue([]).exists(c, c.type == 'Ready' && c.status == 'True')
    - name: isScaledAway
      expression: >-
        int(oldObject.metadata.name.substring(size(params.metadata.name) + 1)) >= params.spec.replicas
    - name: allAreReady
      expression: params.status.?readyReplicas.orValue(0) >= params.spec.replicas
  validations:
    - expression: "!variables.isReady || variables.isScaledAway || variables.allAreReady"
      reason: Forbidden
      message: >-
        another pod is not ready, so the update waits. If that pod needs the update, delete it
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ include "quorumlog.globalName" . }}
  {{- include "quorumlog.labels" . | nindent 2 }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  policyName: {{ include "quorumlog.globalName" . }}
  validationActions: [Deny]
  paramRef:
    name: {{ include "quorumlog.name" . }}
    namespace: {{ .Release.Namespace | quote }}
    parameterNotFoundAction: Allow
{{- end }}
