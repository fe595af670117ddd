# Values of the raftkv chart. Those that are here are all there are: values.schema.json refuses any other.
# README.md has them as a table, made from this file.

# How many members. Three go on without one of them, five without two; an even number buys nothing. Change it
# with `helm upgrade`, never with `kubectl scale`: the upgrade adds and removes members as well as pods.
replicas: 3

image:
  # Where the image is, without its tag. cluster/Dockerfile makes it.
  repository: raftkv
  # Its tag. Empty: the chart's appVersion.
  tag: ""
  # IfNotPresent, Always or Never.
  pullPolicy: IfNotPresent

# Names of Secrets with credentials for the registry, as in [{name: registry}].
imagePullSecrets: []

# Replaces the chart's name in the names of objects.
nameOverride: ""

# Replaces the whole name of objects, by default RELEASE-raftkv.
fullnameOverride: ""

# Any setting of `raftkv serve`, by its name in a TOML file, as in {log_format: json, value_bytes_max: 4MiB}.
# Those that the chart sets itself (names, addresses, files) are refused. A change restarts the pods, one by one.
config: {}

# Address that the containers listen on: 0.0.0.0, or [::] where pods have IPv6 addresses alone.
listenHost: 0.0.0.0

service:
  # ClusterIP, NodePort or LoadBalancer. Any pod takes any request and passes it on to the leader.
  type: ClusterIP
  # Port of the client Service.
  port: 8400
  # With NodePort or LoadBalancer: the nodes' port. 0: Kubernetes chooses.
  nodePort: 0
  # Annotations of the client Service, as load balancers want them.
  annotations: {}
  # With LoadBalancer: the address ranges that may use it. Empty: all.
  loadBalancerSourceRanges: []

persistence:
  # Size of each member's volume. Plan for three times the data, and 256Mi for the journal. Kubernetes makes volumes
  # by these first three once; docs/kubernetes.md says how they grow.
  size: 10Gi
  # StorageClass of the volumes. Empty: the cluster's default. A local SSD is best: every write waits for a sync.
  storageClass: ""
  # Annotations of the volume claims.
  annotations: {}
  # What becomes of a volume whose member was removed by scaling down: Retain or Delete. With Retain the member
  # starts over when it is added again, and its old data are set aside on the volume.
  whenScaled: Retain
  # What becomes of the volumes when the release is uninstalled: Retain or Delete. With Retain, installing it
  # again under the same name goes on with the data.
  whenDeleted: Retain

clusterSecret:
  # A Secret with the secret that members prove to each other that they know. Empty: the chart makes one, once,
  # and neither an upgrade nor an uninstall touches it. Needed where charts are rendered away from the cluster
  # (`helm template`, Argo CD), since such a rendering can't see the one that is there.
  existingSecret: ""
  # The key in that Secret.
  key: secret

auth:
  # Whether requests need a token. Off: everyone who reaches the port may read and write everything.
  enabled: false
  # A Secret with the admin token that the cluster begins with, as `raftkv token generate` makes one; the pods and
  # the job use it too. Empty: the chart makes one, once, and keeps it.
  existingSecret: ""
  # The key in that Secret.
  key: token

tls:
  # Whether the API speaks TLS. The probes and /metrics have a plain port of their own.
  enabled: false
  # A Secret with tls.crt, tls.key and ca.crt, valid for the Services' and the pods' names. Empty: the chart
  # makes a CA and a certificate, once, for ten years, and keeps them.
  existingSecret: ""
  # Whether clients must show a certificate of the same CA.
  clientCertificates: false

peerTls:
  # Whether members speak mutual TLS with each other. All members at once: turning it on or off later takes
  # the cluster down until all pods have been restarted.
  enabled: false
  # A Secret with tls.crt, tls.key and ca.crt; the certificate carries every member's name, POD.raftkv.
  # Empty: the chart makes them, once, for ten years, for nine members, and keeps them.
  existingSecret: ""

snapshots:
  # Store that the leader publishes snapshots and the log to: rados://POOL/NAMESPACE, or file:///PATH on a
  # volume that all pods share (extraVolumes). Empty: none.
  url: ""
  ceph:
    # A Secret with ceph.conf and keyring, for a rados:// store.
    existingSecret: ""
    # Ceph's user, without client.
    user: raftkv

restore:
  # Whether empty volumes are filled from a snapshot before the cluster starts for the first time.
  enabled: false
  # The store to restore from. Empty: snapshots.url.
  from: ""
  # Id of the snapshot, from `raftkv snapshot list --from URL`. Not `latest`: every pod must take the same one.
  snapshot: ""
  # Go on from that snapshot in the archived log to this revision. 0: stop at the snapshot.
  toRevision: 0
  # 32 hex digits for the new cluster, as `openssl rand -hex 16` makes them; never used before.
  newClusterId: ""
  # Only until then, as in 2027-01-31T18:00:00Z: give it an hour. A volume that is lost later must not come back
  # with the votes and entries that it had at the snapshot; its member is replaced instead.
  until: ""

# Memory: a node takes 62 MiB idle and about 400 bytes a key of 128-byte values, so 400,000 such keys fit
# in 256Mi. The limit leaves room for snapshots, requests under way and kept outcomes of idempotency keys. No CPU
# limit: a node that is throttled loses its leadership.
resources:
  requests:
    cpu: 200m
    memory: 256Mi
  limits:
    memory: 1Gi

podDisruptionBudget:
  # Whether evictions are held back while (replicas - 1) / 2 pods are away. With one replica that is none: turn
  # it off to let a node be drained.
  enabled: true

networkPolicy:
  # Whether the raft port takes connections from members alone, and the other two as below.
  enabled: true
  # Who may use the API, as in a NetworkPolicy's `from`. Empty: everyone.
  clients: []
  # Who may use the port for probes and metrics. Empty: everyone.
  monitoring: []

serviceAccount:
  # Whether the chart makes a ServiceAccount. Its token is mounted nowhere.
  create: true
  # Its name. Empty: the release's, or `default` where none is made.
  name: ""
  # Its annotations.
  annotations: {}

# How hard pods avoid a node that has one of them: soft (a cluster of one node will do), hard or off.
antiAffinity: soft

# How evenly pods spread over zones: soft, hard or off.
zoneSpread: soft

# Labels that a node must have.
nodeSelector: {}

# Taints that are tolerated.
tolerations: []

# Name of a PriorityClass.
priorityClassName: ""

# More labels of the pods.
podLabels: {}

# More annotations of the pods.
podAnnotations: {}

# More environment of the containers, as in a container's `env`.
extraEnv: []

# More volumes of the pods.
extraVolumes: []

# Where those are mounted.
extraVolumeMounts: []

# How long a pod that is being stopped goes on serving, in seconds, after it has handed leadership over: until
# every node of Kubernetes knows that the Service has one pod less. Then it drains, 10 seconds at most.
leaveSeconds: 5

startupProbe:
  # How often it is asked whether the pod has been ready once. The product of the two is an hour: to read a large
  # journal takes minutes, and to restart a node mends nothing while it waits for others.
  periodSeconds: 2
  # So many failures in a row restart the container.
  failureThreshold: 1800

readinessProbe:
  # How often it is asked whether a linearizable read succeeds here.
  periodSeconds: 3
  # So many failures in a row take the pod out of the Service. An election takes about a second.
  failureThreshold: 3

livenessProbe:
  # How often it is asked whether the process does anything. It never depends on other members.
  periodSeconds: 10
  # So many failures in a row restart the container.
  failureThreshold: 6

membership:
  # Whether `helm upgrade` runs the job that adds and removes members. It makes the cluster's members the pods
  # that there will be: leadership goes to one that stays, then those that go are removed, one by one.
  enabled: true
  # How long it may take, in seconds.
  timeoutSeconds: 300

monitoring:
  serviceMonitor:
    # Whether a ServiceMonitor is made (for the Prometheus operator).
    enabled: false
    # How often metrics are read.
    interval: 15s
    # Labels by which that Prometheus finds it.
    labels: {}
  prometheusRule:
    # Whether a PrometheusRule with the project's alert rules is made.
    enabled: false
    # Labels by which that Prometheus finds it.
    labels: {}
  dashboards:
    # Whether a ConfigMap with the project's dashboard is made (for Grafana's sidecar).
    enabled: false
    # Labels by which the sidecar finds it.
    labels:
      grafana_dashboard: "1"
