image:
  # Build the image from deploy/Dockerfile, and push it to your registry.
  repository: quorumlog
  # Empty: the appVersion of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Before you lower this, run `quorumlog cluster remove` for the last pods.
replicas: 3
# The first N pods form the cluster, and all others only join. Set it to 0 when the cluster has formed.
bootstrapExpect: 3

# Further settings of the nodes, such as `election_timeout_ms: 1000`. A change restarts the pods.
settings: {}

# Serve Kafka's protocol on port 9092.
kafka: false

tls:
  # A Secret with ca.crt, tls.crt and tls.key. Empty: no TLS.
  secretName: ""
  # With an issuer, such as {name: quorumlog-ca, kind: Issuer}, cert-manager writes and renews that Secret.
  issuerRef: {}
  # The setting tls_mode: accept, prefer or require.
  mode: require

# A Secret with gossip.json, whose keys encrypt gossip.
gossipKeysSecret: ""
# A Secret with keys.toml, whose keys encrypt the logs.
encryptionKeysSecret: ""

# Kubernetes does not allow changing these after the installation.
storage:
  size: 100Gi
  # Empty: the default class.
  className: ""

# How long a pod may take to open its partitions.
startTimeoutSeconds: 1800
# How long a terminating pod waits until the cluster can do without it.
stopWaitSeconds: 120

# required: each pod needs a machine of its own. preferred: pods can share one, as in a test cluster.
antiAffinity: required
clusterDomain: cluster.local
# A node uses about one core, or N with `settings: {workers: N}`. A CPU limit pauses it, which
# causes elections.
resources:
  requests: {cpu: "1", memory: 1Gi}
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
