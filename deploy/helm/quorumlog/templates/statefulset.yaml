{{- $name := include "quorumlog.name" . }}
{{- $replicas := int .Values.replicas }}
{{- $expect := int .Values.bootstrapExpect }}
{{- if and (gt $replicas 0) (gt $expect $replicas) }}
{{- fail (printf "bootstrapExpect must be at most replicas (%d), not %d: lower it" $replicas $expect) }}
{{- end }}
{{- if and (eq $expect 1) (gt $replicas 1) }}
{{- fail "bootstrapExpect 1 forms no cluster of several pods: set it to 3, or to 0 if the cluster exists" }}
{{- end }}
{{- $hasTokens := eq (toString .Values.settings.auth_mode) "tokens" }}
{{- if and $hasTokens (not .Values.gossipKeysSecret) }}
{{- fail "settings.auth_mode tokens needs gossip keys: set gossipKeysSecret" }}
{{- end }}
{{- $secrets := dict "tls" .Values.tls.secretName "gossip" .Values.gossipKeysSecret "encryption" .Values.encryptionKeysSecret -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "quorumlog.metadata" . | nindent 2 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ $replicas }}
  # An ordered start would wait for the first pod, which is not ready without a majority.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "quorumlog.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "quorumlog.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        {{- /* Nodes read their settings only when they start. */}}
        {{- merge (dict "checksum/config" (include "quorumlog.config" . | sha256sum)) .Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      # The variables of a service named quorumlog would look like settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # The hook, its last call of up to 30 s, and the transfer of leaderships.
      terminationGracePeriodSeconds: {{ add .Values.stopWaitSeconds 60 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: quorumlog
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # Only the first pods may form a cluster. Otherwise six pods could form two.
          command:
            - sh
            - -c
            - |
              if [ "${QUORUMLOG_NAME##*-}" -lt {{ $expect }} ]; then expect={{ $expect }}; else expect=0; fi
              exec quorumlog serve --bootstrap-expect "$expect"
          env:
            - {name: QUORUMLOG_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: QUORUMLOG_CONFIG, value: /etc/quorumlog/config/quorumlog.toml}
            - {name: QUORUMLOG_DATA_DIR, value: /var/lib/quorumlog/data}
            - {name: QUORUMLOG_ADVERTISE, value: "$(QUORUMLOG_NAME).{{ include "quorumlog.domain" . }}:7400"}
            # Gossip resolves a name only once, when DNS may still have the previous pod.
            - {name: QUORUMLOG_GOSSIP_ADVERTISE, value: "$(POD_IP):7946"}
            # For the hook and `kubectl exec`, which also read the variables of TLS.
            - {name: QUORUMLOG_SERVER, value: "$(QUORUMLOG_ADVERTISE)"}
            {{- if .Values.tls.secretName }}
            - {name: QUORUMLOG_TLS_CA, value: /etc/quorumlog/tls/ca.crt}
            - {name: QUORUMLOG_TLS_CERT, value: /etc/quorumlog/tls/tls.crt}
            - {name: QUORUMLOG_TLS_KEY, value: /etc/quorumlog/tls/tls.key}
            {{- end }}
          ports:
            - {name: rpc, containerPort: 7400}
            - {name: streams, containerPort: 7401}
            - {name: http, containerPort: 7480}
            - {name: gossip, containerPort: 7946}
            - {name: gossip-udp, containerPort: 7946, protocol: UDP}
            {{- if .Values.kafka }}
            - {name: kafka, containerPort: 9092}
            {{- end }}
          # Only readiness depends on other pods, so the loss of a majority restarts nothing.
          startupProbe:
            httpGet:
              path: /startupz
              {{- include "quorumlog.probe" . | nindent 14 }}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: {{ div .Values.startTimeoutSeconds 5 }}
          livenessProbe:
            httpGet:
              path: /livez
              {{- include "quorumlog.probe" . | nindent 14 }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              {{- include "quorumlog.probe" . | nindent 14 }}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          lifecycle:
            # The previous pod of an update is ready before its replicas are in sync. This waits for them.
            preStop:
              exec:
                command:
                  - sh
                  - -ec
                  - |
                    {{- if $hasTokens }}
                    QUORUMLOG_TOKEN=`quorumlog token recover /etc/quorumlog/gossip/gossip.json`
                    export QUORUMLOG_TOKEN
                    {{- end }}
                    exec quorumlog cluster can-stop "$QUORUMLOG_NAME" --wait {{ int .Values.stopWaitSeconds }} --allow-unavailable
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorumlog}
            - {name: tmp, mountPath: /tmp}
            - {name: config, mountPath: /etc/quorumlog/config, readOnly: true}
            {{- range $volume, $secret := $secrets }}
            {{- if $secret }}
            - {name: {{ $volume }}, mountPath: /etc/quorumlog/{{ $volume }}, readOnly: true}
            {{- end }}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: config, configMap: {name: {{ $name }}}}
        {{- range $volume, $secret := $secrets }}
        {{- if $secret }}
        # 288 is 0440: a node refuses keys that every user can read.
        - {name: {{ $volume }}, secret: {secretName: {{ quote $secret }}, defaultMode: 288}}
        {{- end }}
        {{- end }}
      {{- $selector := dict "matchLabels" (include "quorumlog.selector" . | fromYaml) }}
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $term }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 100, podAffinityTerm: {{ toJson $term }}}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {{ toJson $selector }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      priorityClassName: {{ quote .Values.priorityClassName }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.storage.size }}}
