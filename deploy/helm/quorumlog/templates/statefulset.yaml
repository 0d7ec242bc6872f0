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
{{- $bundle := .Values.tls.caBundle | default dict }}
{{- $hasBundle := or $bundle.configMapName $bundle.secretName }}
{{- if and $bundle.configMapName $bundle.secretName }}
{{- fail "tls.caBundle has both configMapName and secretName: remove one" }}
{{- end }}
{{- if and $hasBundle (not .Values.tls.secretName) }}
{{- fail "tls.caBundle needs a certificate for the pods: set tls.secretName" }}
{{- end }}
{{- $image := printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) }}
{{- $restricted := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
{{- $user := ternary .Values.runAsUser 10001 (hasKey .Values "runAsUser") }}
{{- $podsToDrain := include "quorumlog.podsToDrain" . | atoi }}
{{- $secrets := dict "tls" .Values.tls.secretName "gossip" .Values.gossipKeysSecret "encryption" .Values.encryptionKeysSecret -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "quorumlog.metadata" . | nindent 2 }}
  annotations:
    {{- if include "quorumlog.guardsUpdates" . }}
    quorumlog/guard-updates: "true"
    {{- end }}
    {{- if $podsToDrain }}
    quorumlog/needs-drain: "true"
    {{- end }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ $replicas }}
  # An ordered start would wait for the first pod, which is not ready without a majority.
  # update-guard.yaml makes an update wait for a pod that is not ready.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  {{- if $podsToDrain }}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: {{ $podsToDrain }}}}
  {{- end }}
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
      {{- with include "quorumlog.account" . }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      # The clouds mount a token of their own for the role of an account.
      automountServiceAccountToken: false
      # The hook, its last call of up to 30 s, and the transfer of leaderships.
      terminationGracePeriodSeconds: {{ add .Values.stopWaitSeconds 60 }}
      securityContext:
        runAsNonRoot: true
        {{- if $user }}
        runAsUser: {{ int64 $user }}
        runAsGroup: {{ int64 $user }}
        fsGroup: {{ int64 $user }}
        {{- end }}
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      {{- if .Values.rackLabel }}
      initContainers:
        - name: rack
          image: {{ quote $image }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - python
            - -c
            - |
              {{- .Files.Get "files/read_rack.py" | trim | nindent 14 }}
            - {{ quote .Values.rackLabel }}
            - /etc/quorumlog/account
            - /etc/quorumlog/rack/name
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: {{ toJson $restricted }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: account, mountPath: /etc/quorumlog/account, readOnly: true}
            - {name: rack, mountPath: /etc/quorumlog/rack}
      {{- end }}
      containers:
        - name: quorumlog
          image: {{ quote $image }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # Only the first pods may form a cluster. Otherwise six pods could form two.
          command:
            - sh
            - -c
            - |
              if [ "${QUORUMLOG_NAME##*-}" -lt {{ $expect }} ]; then expect={{ $expect }}; else expect=0; fi
              {{- if .Values.rackLabel }}
              export QUORUMLOG_RACK="`cat /etc/quorumlog/rack/name`"
              {{- end }}
              # A variable takes precedence over the file, so it has to repeat the setting.
              [ -n "$QUORUMLOG_HTTP_HOSTS" ] || QUORUMLOG_HTTP_HOSTS={{ join "," .Values.settings.http_hosts | squote }}
              export QUORUMLOG_HTTP_HOSTS="{{ include "quorumlog.httpHosts" . }},$QUORUMLOG_HTTP_HOSTS"
              {{- with include "quorumlog.requestedMemory" . }}
              export QUORUMLOG_MEMORY_BYTES="${QUORUMLOG_MEMORY_BYTES:-{{ . }}}"
              {{- end }}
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
            - {name: QUORUMLOG_TLS_CA, value: /etc/quorumlog/{{ if $hasBundle }}ca-bundle{{ else }}tls{{ end }}/ca.crt}
            - {name: QUORUMLOG_TLS_CERT, value: /etc/quorumlog/tls/tls.crt}
            - {name: QUORUMLOG_TLS_KEY, value: /etc/quorumlog/tls/tls.key}
            {{- end }}
            {{- range .Values.env }}
            - {{ toJson . }}
            {{- end }}
          {{- with .Values.envFrom }}
          envFrom: {{ toJson . }}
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
            # It needs a timeout, or the last pods would wait for ever when all of them stop.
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
          securityContext: {{ toJson $restricted }}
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
            {{- if $hasBundle }}
            - {name: ca-bundle, mountPath: /etc/quorumlog/ca-bundle, readOnly: true}
            {{- end }}
            {{- if .Values.rackLabel }}
            - {name: rack, mountPath: /etc/quorumlog/rack, readOnly: true}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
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
        {{- $items := list (dict "key" ($bundle.key | default "ca.crt") "path" "ca.crt") | toJson }}
        {{- with $bundle.configMapName }}
        - {name: ca-bundle, configMap: {name: {{ quote . }}, items: {{ $items }}}}
        {{- end }}
        {{- with $bundle.secretName }}
        - {name: ca-bundle, secret: {secretName: {{ quote . }}, items: {{ $items }}}}
        {{- end }}
        {{- if .Values.rackLabel }}
        - {name: rack, emptyDir: {}}
        # Only the init container gets the token.
        - name: account
          projected:
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 600}
              - configMap: {name: kube-root-ca.crt}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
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
