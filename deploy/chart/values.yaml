# docs/operations/kubernetes.md describes the use of these values.

image:
  # No image is published. Load yours into the cluster under this name, or push it and set its name.
  repository: localhost/catena
  tag: ""  # the chart's appVersion if empty
  pullPolicy: IfNotPresent
  pullSecrets: []  # such as [{name: registry}]

# 32 hex digits or a UUID, which never changes. If empty, it derives from the namespace and the
# release's name. Set a new one, from `uuidgen`, for each cluster that has a backup.
clusterId: ""
clusterDomain: cluster.local
# Listen on IPv6 as well as IPv4.
ipv6: false

masters:
  count: 3
  storage:
    size: 2Gi
    className: ""  # the default class if empty; "-" for volumes without a class
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}
  # Keys of docs/reference/configuration.md. Those that describe a new cluster, such as `scaling`
  # and `shards`, have no effect once it exists, except `replicas`.
  config:
    replicas: 3  # copies of each key
    scaling: true
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""

nodes:
  count: 3
  storage:
    size: 10Gi
    className: ""
  # A node's caches take a quarter of its memory limit, unless `config` has a `memory_budget`.
  # Its admission limits follow the limit too: see docs/operations/kubernetes.md#memory.
  resources:
    requests: {cpu: 250m, memory: 1Gi}
    limits: {memory: 1Gi}
  config: {}
  # The field of the pod that names its failure domain. Kubernetes 1.35 and later copy this label
  # from the machine. With `spec.nodeName`, each machine is a zone.
  zoneField: metadata.labels['topology.kubernetes.io/zone']
  # Time between leaving the Services and closing the ports, in which the routes are updated.
  stopDelaySeconds: 5
  # Time for which a restarted node must be ready before the next one restarts. A node is ready
  # once every chain that lost it is complete again.
  minReadySeconds: 10
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""

redis:
  enabled: false
  service: {type: ClusterIP, annotations: {}}
etcd:
  enabled: false
  service: {type: ClusterIP, annotations: {}}

# Without `tls`, run all the same. Every pod that reaches the cluster can then read and change its
# data, and join it as a node or master.
open: false

# Set `secret` or `certManager.enabled` to require TLS and credentials.
tls:
  # A Secret with the files of `catena cert`: ca.pem, and the .pem and .key of admin-root, of each
  # master-ID and of each node-ID. It needs `clusterId`.
  secret: ""
  certManager:
    enabled: false
    # An issuer that signs URIs and returns its CA. If empty, the chart creates a CA.
    issuerRef: {}
    # Further DNS names for the nodes' certificates, such as that of a load balancer.
    dnsNames: []
  # Lower these only to secure a running cluster: see docs/operations/tls-migration.md.
  mode: require
  auth: enforce  # "off" needs its quotes

backup:
  # An s3://, az:// or gs:// URL. Put its credentials in `envFrom`, or use `serviceAccount`.
  store: ""
  # Instead of `store`, the name of a ReadWriteMany claim.
  claim: ""

# Makes a new cluster a standby: see docs/operations/standby.md. A pod like that of `cli` follows
# the primary's backup, and sorts in /tmp.
standby:
  # The primary's backup store: a URL with credentials as for `backup`, or a path in
  # `extraVolumeMounts`. If empty, no follower runs.
  store: ""
  # Further flags of `catena standby follow`, such as [--max-lag=5m].
  args: []
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 1Gi}

monitoring:
  # PodMonitors for the Prometheus Operator.
  podMonitors: false
  # With TLS, a Secret whose key `token` is that of a user with the role `monitor`.
  tokenSecret: catena-monitor
  # A PrometheusRule with the alerts, and a ConfigMap for Grafana's sidecar. One of each serves all
  # clusters.
  rules: false
  dashboard: false
  # The labels by which your Prometheus selects PodMonitors and rules.
  labels: {}

# A pod with the CLI, connected as an admin. The hooks that resize the cluster are like it.
cli:
  enabled: true
  # Put /tmp on an emptyDir, and make the root file system read-only, as some policies demand.
  # `kubectl drain` then needs --delete-emptydir-data.
  emptyDir: false
  resources:
    requests: {cpu: 10m, memory: 64Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""

# The longest time for which a deleted pod waits for `catena may-stop` before it gets SIGTERM. An
# uninstall takes up to this much longer. 0 turns the wait off.
stopWaitSeconds: 30

# Run the hooks that resize the cluster at every upgrade, even if Helm sees that no count has
# changed. Argo CD always runs them.
alwaysResize: false

# An upgrade is refused while a pod is not ready. With this value it is not, and restarts no pod:
# each gets the new image and config when you delete it.
manualRollout: false

# These apply to all pods.
env: []
envFrom: []
extraVolumes: []
extraVolumeMounts: []
podAnnotations: {}
podLabels: {}
# On OpenShift, which assigns them, set the three IDs to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # Otherwise each start changes the mode of every file in the volume.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
serviceAccount:
  # For example, the cloud role that may write to the backup's bucket.
  annotations: {}
