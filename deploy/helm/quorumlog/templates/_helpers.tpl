{{/* The name of a StatefulSet has at most 52 characters, because a label adds a hash to it. */}}
{{- define "quorumlog.name" -}}
{{- $name := ternary .Release.Name (printf "%s-quorumlog" .Release.Name) (contains "quorumlog" .Release.Name) -}}
{{- $name | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{/* Unique among all namespaces. */}}
{{- define "quorumlog.globalName" -}}
{{ include "quorumlog.name" . }}.{{ .Release.Namespace }}
{{- end }}

{{/* The service account of the pods. Empty: the default account of the namespace.
After `helm upgrade --reuse-values`, the values that an earlier chart did not have are missing. */}}
{{- define "quorumlog.account" -}}
{{- $account := .Values.serviceAccount | default dict -}}
{{- if $account.name }}{{ $account.name }}{{ else if $account.create }}{{ include "quorumlog.name" . }}{{ end -}}
{{- end }}

{{/* Not empty if the release has the admission policy for updates. */}}
{{- define "quorumlog.guardsUpdates" -}}
{{- $isWanted := ne (toString .Values.guardUpdates) "false" -}}
{{- if and $isWanted (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}true{{ end -}}
{{- end }}

{{/* The name of the headless service in DNS. Each pod has a name below it. */}}
{{- define "quorumlog.domain" -}}
{{ include "quorumlog.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The names of the services and of the pod, with and without each search domain, for a shell. */}}
{{- define "quorumlog.httpHosts" -}}
{{- $name := include "quorumlog.name" . }}
{{- $namespace := printf ".%s" .Release.Namespace }}
{{- $hosts := list "$QUORUMLOG_NAME" }}
{{- range $host := list $name (printf "%s-nodes" $name) (printf "$QUORUMLOG_NAME.%s-nodes" $name) }}
{{- range list "" $namespace (printf "%s.svc" $namespace) (printf "%s.svc.%s" $namespace $.Values.clusterDomain) }}
{{- $hosts = append $hosts (print $host .) }}
{{- end }}
{{- end }}
{{- join "," $hosts -}}
{{- end }}

{{/* How many of the first pods still run release 0.2 or 0.3. They must be drained before
they stop, which their hook does not do. `helm template` sees no StatefulSet, so it cannot tell. */}}
{{- define "quorumlog.podsToDrain" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "quorumlog.name" .) }}
{{- if regexMatch "^0[.][23][.]" (dig "metadata" "labels" "app.kubernetes.io/version" "" .) }}
{{- .spec.replicas }}
{{- else if dig "metadata" "annotations" "quorumlog/needs-drain" "" . }}
{{- dig "spec" "updateStrategy" "rollingUpdate" "partition" 0 . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "quorumlog.selector" -}}
app.kubernetes.io/name: quorumlog
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "quorumlog.metadata" -}}
namespace: {{ .Release.Namespace | quote }}
{{ include "quorumlog.labels" . }}
{{- end }}

{{- define "quorumlog.labels" -}}
labels:
  {{- include "quorumlog.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The configuration file. Strings, whole numbers and lists are the same in JSON and TOML. */}}
{{- define "quorumlog.config" -}}
{{- $own := dict
  "listen" "0.0.0.0:7400"
  "stream_port" 7401
  "http" "0.0.0.0:7480"
  "gossip" "0.0.0.0:7946"
  "join" (list (printf "dns+a://%s:7946" (include "quorumlog.domain" .)))
  "kafka" (ternary "0.0.0.0:9092" "" .Values.kafka)
  "tls_mode" (ternary .Values.tls.mode "" (ne .Values.tls.secretName ""))
  "gossip_keys" (ternary "/etc/quorumlog/gossip/gossip.json" "" (ne .Values.gossipKeysSecret ""))
  "keys" (ternary "/etc/quorumlog/encryption/keys.toml" "" (ne .Values.encryptionKeysSecret ""))
-}}
{{- $variables := list "name" "advertise" "gossip_advertise" "bootstrap_expect" "data_dir" "tls_ca" "tls_cert" "tls_key" -}}
{{- if .Values.rackLabel }}
{{- $variables = append $variables "rack" }}
{{- end }}
{{- range .Values.env }}
{{- $key := trimPrefix "QUORUMLOG_" .name | lower }}
{{- $isOwn := or (hasKey $own $key) (has $key $variables) (has $key (list "config" "server")) }}
{{- if and (hasPrefix "QUORUMLOG_" .name) $isOwn }}
{{- fail (printf "the variable %s is set by the chart: remove it from env, and see values.yaml" .name) }}
{{- end }}
{{- end }}
{{- range $key, $value := .Values.settings }}
{{- if or (hasKey $own $key) (has $key $variables) }}
{{- fail (printf "settings.%s is set by the chart: remove it, and see values.yaml" $key) }}
{{- end }}
{{- end }}
{{- /* A new pod can get the IP address of a pod of another cluster, and then receives its gossip. */}}
{{- $defaults := dict "gossip_label" (include "quorumlog.globalName" .) }}
{{- range $key, $value := mergeOverwrite $defaults .Values.settings $own }}
{{- if ne (toString $value) "" }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* HTTP, because the gRPC probes of Kubernetes cannot use TLS. The port has TLS only in mode require. */}}
{{- define "quorumlog.probe" -}}
port: http
scheme: {{ if and .Values.tls.secretName (eq .Values.tls.mode "require") }}HTTPS{{ else }}HTTP{{ end }}
{{- end }}

{{/* The total of a node that has neither a limit nor the setting. It cannot see its request. */}}
{{- define "quorumlog.requestedMemory" -}}
{{- $resources := .Values.resources | default dict }}
{{- $request := get ($resources.requests | default dict) "memory" | toString }}
{{- $limit := get ($resources.limits | default dict) "memory" }}
{{- if and (not $limit) (not .Values.settings.memory_bytes) (regexMatch "^[0-9.]+[MG]i$" $request) }}
{{- $unit := ternary 1073741824 1048576 (hasSuffix "Gi" $request) }}
{{- mulf (regexFind "[0-9.]+" $request) $unit | int64 | max 268435456 }}
{{- end }}
{{- end }}
