image:
  # Build the image from deploy/Dockerfile, and push it to your registry.
  repository: quorumlog
  # Empty: the appVersion of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Before you lower this, run `quorumlog cluster remove` for the last pods.
replicas: 3
# The first N pods form the cluster, and all others only join. Set it to 0 when the cluster has formed,
# so that pods with empty volumes never form a second one.
bootstrapExpect: 3

# Further settings of the nodes, such as `election_timeout_ms: 1000`. A change restarts the pods.
settings: {}

# Further variables of the nodes, as in a container: [{name: AWS_REGION, value: eu-central-1}].
env: []
# Secrets and ConfigMaps whose keys become variables: [{secretRef: {name: bucket}}]. Nodes read them
# only when they start.
envFrom: []

# The user and the group of the pods, which also gets the volumes. "": the platform assigns them, as
# OpenShift does.
runAsUser: 10001

# Without create and name, the pods use the default account of the namespace.
serviceAccount:
  create: false
  # Empty with create: the name of the StatefulSet.
  name: ""
  # Such as the role with which the pods use a bucket.
  annotations: {}

# Further volumes of each pod, and their mounts, such as a shared folder for object storage.
extraVolumes: []
extraVolumeMounts: []

# The label of a machine that names its rack, such as topology.kubernetes.io/zone. It needs a
# service account, which gets a ClusterRole to read machines. Empty: no racks.
rackLabel: ""

# Serve Kafka's protocol on port 9092.
kafka: false

tls:
  # A Secret with ca.crt, tls.crt and tls.key. Empty: no TLS.
  secretName: ""
  # With an issuer, such as {name: quorumlog-ca, kind: Issuer}, cert-manager writes and renews that Secret.
  issuerRef: {}
  # The trusted authorities from a ConfigMap or another Secret, instead of ca.crt of that Secret.
  caBundle:
    configMapName: ""
    secretName: ""
    key: ca.crt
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
# Let an update wait while another pod is not ready. This installs an admission policy, which
# needs Kubernetes 1.30 and permissions for the whole cluster.
guardUpdates: true

# required: each pod needs a machine of its own. preferred: pods can share one, as in a test cluster.
antiAffinity: required
clusterDomain: cluster.local
# A node uses about one core, or N with `settings: {workers: N}`. A CPU limit pauses it, which
# causes elections. The node sizes its buffers by its memory limit, or else by a request in Mi or Gi.
# Give each worker 1Gi, and more for large tables.
resources:
  requests: {cpu: "1", memory: 1Gi}
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
