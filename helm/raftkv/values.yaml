# Default values for the raftkv chart. values.schema.json rejects any value that is not listed here.
# scripts/generate/chart.py generates the table in README.md from this file.
#
# TLS, encryption and the backup store default to null, which leaves them disabled. Once a release uses one of them, an
# upgrade that omits its value is rejected. To disable it, set the value to false or "".

# Number of members. Three members tolerate one failure, and five tolerate two. An even number does not improve fault
# tolerance. Scale with `helm upgrade`, never with `kubectl scale`, which does not update the cluster membership.
replicas: 3

image:
  # Image repository, such as registry.example/raftkv. Build the image with scripts/image. The default is not
  # published in any registry, so it works only if the image is preloaded on the Kubernetes nodes.
  repository: raftkv
  # Image tag. Defaults to the chart's appVersion.
  tag: ""
  # Image digest, such as sha256:0123…. Overrides the tag if set.
  digest: ""
  # Image pull policy: IfNotPresent, Always or Never.
  pullPolicy: IfNotPresent

# Secrets that contain registry credentials, such as [{name: registry}].
imagePullSecrets: []

# Overrides the chart name in resource names.
nameOverride: ""

# Overrides the full resource name, which defaults to RELEASE-raftkv.
fullnameOverride: ""

# Labels to add to all resources and pods.
commonLabels: {}

# Annotations to add to all resources and pods.
commonAnnotations: {}

# Settings for `raftkv serve`, using their TOML names, such as {log_format: json, value_bytes_max: 4MiB}. Settings
# that the chart manages (names, addresses and file paths) are rejected. Changes trigger a rolling restart. With
# {auto_restore: true}, the pods restore the latest backup if all of their volumes are empty. Then also save the
# Secrets, as docs/operate/recovery-kubernetes.md describes.
config: {}

# IP family policy for the Services: SingleStack, PreferDualStack or RequireDualStack. If empty, the Kubernetes
# default applies.
ipFamilyPolicy: ""

# IP families in order of preference, such as [IPv6] or [IPv6, IPv4]. If empty, the Kubernetes default applies.
ipFamilies: []

# Address that the containers listen on. Defaults to all addresses of the configured IP families.
listenHost: ""

service:
  # Type of the client Service: ClusterIP, NodePort or LoadBalancer. Every pod can serve any request.
  type: ClusterIP
  # Port of the client Service.
  port: 8400
  # Service port for the etcd API. Proxies and service meshes use HTTP/2 on this port, as gRPC requires.
  grpcPort: 2379
  # Application protocol for all Service ports that target the API. Istio requires these ports to use the same
  # protocol. Defaults to https if TLS is enabled, and otherwise to h2c on grpcPort only.
  appProtocol: ""
  # Node port for a NodePort or LoadBalancer Service. If 0, Kubernetes allocates a port.
  nodePort: 0
  # Annotations for the client Service, for example to configure a load balancer.
  annotations: {}
  # Source address ranges that can access the load balancer. If empty, all addresses are allowed.
  loadBalancerSourceRanges: []

ingress:
  # Create an Ingress for HTTP clients and another for gRPC clients. gRPC requires tlsSecret.
  enabled: false
  # IngressClass name. If empty, the default class is used.
  className: ""
  # Host names for the Ingress.
  hosts: []
  # Secret that contains the TLS certificate for the Ingress hosts. If empty, the Ingress uses plain HTTP or the
  # controller's default certificate.
  tlsSecret: ""
  # Annotations for the Ingress. The defaults configure ingress-nginx to support streaming and large values.
  annotations:
    nginx.ingress.kubernetes.io/proxy-buffering: "off"
    nginx.ingress.kubernetes.io/proxy-request-buffering: "off"
    nginx.ingress.kubernetes.io/proxy-body-size: "0"
    nginx.ingress.kubernetes.io/proxy-read-timeout: "86400"
    nginx.ingress.kubernetes.io/proxy-send-timeout: "86400"

gateway:
  # Create an HTTPRoute (Gateway API) for the client Service. With tls.enabled, your Gateway also needs a
  # BackendTLSPolicy for that Service (extraObjects).
  enabled: false
  # Gateways to attach the route to, such as [{name: public, namespace: gateways}].
  parentRefs: []
  # Host names for the route. If empty, the route matches all host names of the Gateway.
  hostnames: []
  # Annotations for the route.
  annotations: {}

persistence:
  # Volume size for each member. Allow three times the data size, plus 1Gi for the journal. The size, class and
  # annotations apply only when a volume is created. To expand an existing volume, see docs/operate/kubernetes-maintenance.md.
  size: 10Gi
  # StorageClass for the volumes. If empty, the default class is used. Local SSDs are recommended, because every write
  # waits for an fsync.
  storageClass: ""
  # Annotations for the PersistentVolumeClaims.
  annotations: {}
  # Volume retention policy when a member is removed by scaling down: Retain or Delete. A retained volume is reused if
  # you scale up again.
  whenScaled: Retain
  # Automatically replace a member whose pod starts with a new volume, which happens only if its PersistentVolumeClaim
  # was deleted. The data is replicated from the other members.
  replaceLost: true
  # Volume retention policy when the release is uninstalled: Retain or Delete. With Retain, a new release with the
  # same name reuses the existing data.
  whenDeleted: Retain

clusterSecret:
  # Existing Secret that contains the cluster secret. If empty, the chart generates one and preserves it across
  # upgrades and uninstalls. Set this value if you render the chart without cluster access (`helm template`, Argo CD),
  # because the chart then cannot look up the Secret that it generated.
  existingSecret: ""
  # Key in the Secret that contains the cluster secret.
  key: secret

auth:
  # Require tokens, which a new release does by default. If false, anyone who can reach the API port has full access.
  # Set it explicitly to upgrade an open release, and if you render the chart without cluster access (Argo CD).
  enabled: null
  # Existing Secret that contains the initial administrator token, generated with `raftkv token generate`. The pods
  # and the membership Job also use this token. If empty, the chart generates a token and preserves it.
  existingSecret: ""
  # Key in the Secret that contains the administrator token.
  key: token
  # Mount the administrator token in the member pods. This is required to bootstrap authentication, and for
  # persistence.replaceLost. After the cluster is running, disable both settings so that no node has access to an
  # administrator token.
  inPods: true

tls:
  # Enable TLS on the API port. Health checks and /metrics remain available on a separate plaintext port. A NodePort or
  # LoadBalancer Service requires an explicit true or false.
  enabled: null
  # Existing Secret that contains tls.crt, tls.key and ca.crt. The certificate must be valid for the Service and pod
  # names. If empty, the chart generates a CA and a certificate that are valid for ten years.
  existingSecret: ""
  # Additional DNS names and IP addresses for the generated certificate, such as [kv.example.org, 192.0.2.10], for
  # clients outside Kubernetes. Changing the list renews the certificate, like tls.renewal.
  extraNames: []
  # To renew the generated certificate, change this string, for example to the current date. The CA is unchanged, and
  # pods are not restarted.
  renewal: ""
  # Enable mutual TLS (mTLS). Clients must present a certificate signed by the same CA.
  clientCertificates: null

peerTls:
  # Enable TLS between members. Changing this value on a running cluster causes downtime until all pods have
  # restarted.
  enabled: null
  # Existing Secret that contains tls.crt, tls.key and ca.crt. The certificate must include the name of every member,
  # in the form POD.raftkv. If empty, the chart generates a ten-year certificate for up to nine members.
  existingSecret: ""
  # To renew the generated peer certificate, change this string. See tls.renewal.
  renewal: ""

snapshots:
  # Backup store URL: rados://POOL/NAMESPACE, s3://BUCKET/PREFIX, or file:///PATH on a volume shared by all pods (see
  # extraVolumes). A new cluster needs an empty store. To end backups, set it to "". With config.values_in_store, the
  # backup store also contains offloaded values.
  # See examples/values-in-ceph.yaml. config.auto_restore restores from this store.
  url: null
  ceph:
    # Existing Secret that contains ceph.conf and keyring, for a rados:// backup store.
    existingSecret: ""
    # Key in the Secret that contains the keyring or a raw Ceph key. For a Rook CephClient Secret, use the client
    # name.
    secretKey: keyring
    # Addresses or DNS names of the Ceph monitors. If set, the Secret does not need to contain ceph.conf.
    monitors: []
    # ConfigMap in the release namespace that lists the monitors, in the format of Rook's rook-ceph-mon-endpoints. Use
    # this instead of monitors. Running pods pick up changes automatically.
    monitorsConfigMap: ""
    # Ceph user name, without the `client.` prefix.
    user: raftkv
  encryption:
    # Existing Secret with a backup-keys entry, generated with `raftkv backup new-key`, that is used to encrypt all
    # backups. If empty, backups are not encrypted.
    existingSecret: null
    # Also encrypt the journal and snapshots on the data volumes with the backup key.
    volumes: null

restore:
  # Restore a backup into empty volumes before the cluster starts for the first time.
  enabled: false
  # Backup store to restore from. Defaults to snapshots.url. Unless this is a copy, set snapshots.url and config.mirror
  # if the original had them, or set them to "" to end them.
  from: ""
  # ID prefix of the cluster to restore. Set this if the backup store contains more than one cluster, for example
  # after a previous restore.
  cluster: ""
  # Snapshot to restore: latest, or an ID from `raftkv snapshot list --from URL`.
  snapshot: latest
  # Target revision for point-in-time recovery. If 0, the latest state or the selected snapshot is restored.
  toRevision: 0
  # A restore stops if another cluster or backup store may have writes that the selected backup is missing. To discard
  # those writes, set this to the revision in the error message.
  acceptLoss: 0
  # ID of the new cluster: 32 hexadecimal digits, not used before. Generate one with `openssl rand -hex 16`.
  newClusterId: ""
  # Restore a copy that runs alongside the original cluster, for example for staging or a recovery test. The copy
  # requires a different release name or namespace.
  copy: false
  # Render a Job that tests this restore without changing any volume. Use it with
  # `helm template --show-only templates/restore-drill.yaml`.
  drill: false

recover:
  # ID of the cluster to recover after a permanent loss of quorum. A new cluster is created from the surviving volume.
  cluster: ""
  # Ordinal of the pod with the surviving volume, such as 2 for kv-raftkv-2.
  survivor: 0
  # A request for a recovery is decided only once. To repeat a rejected request, change this number.
  attempt: 0
  # Additional arguments for `raftkv cluster recover`, such as --accept-loss=REVISION or --skip-lost-values.
  extraArgs: []

drill:
  # Create a CronJob that restores the latest backup to temporary nodes and verifies the result. The Job fails if the
  # backup is invalid.
  enabled: false
  # Restore drill schedule, in cron format.
  schedule: "17 3 * * *"
  # ID prefix of the cluster to test, if the backup store has several. If empty, drills follow automatic restores.
  cluster: ""
  # Scratch space for the drill. It must fit one copy of the data and the log, including offloaded values.
  size: 10Gi
  # Resource requests and limits for the drill pod, which holds two copies of the data in memory.
  resources:
    requests:
      cpu: 200m
      memory: 256Mi
    limits:
      memory: 1Gi

# Resource requests and limits for each member. A node uses 62 MiB when idle, plus about 400 bytes per key with a
# 128-byte value, so 400,000 such keys fit in 256Mi. Keys and values can use about a third of the memory limit. The
# rest is reserved for snapshots, requests and idempotency keys. The chart sets config.memory_bytes_max to 90% of the
# limit. No CPU limit is set, because CPU throttling causes a node to lose leadership.
resources:
  requests:
    cpu: 200m
    memory: 256Mi
  limits:
    memory: 1Gi

podDisruptionBudget:
  # Create a PodDisruptionBudget that allows at most (replicas - 1) / 2 concurrent evictions. With one or two
  # replicas, no evictions are allowed, so disable the budget before you drain the Kubernetes node.
  enabled: true

networkPolicy:
  # Create a NetworkPolicy that restricts the Raft port to members, and applies the clients and monitoring rules to
  # the other two ports.
  enabled: true
  # Sources that can access the API, in the format of a NetworkPolicy `from` field. If empty, all sources are allowed.
  clients: []
  # Sources that can access the metrics and health check port. The default allows Prometheus in any namespace. If
  # empty, only Kubernetes probes are allowed.
  monitoring: [{namespaceSelector: {}, podSelector: {matchLabels: {app.kubernetes.io/name: prometheus}}}]
  # Egress rules, in the format of a NetworkPolicy `egress` field. Peer and DNS traffic is always allowed, but a
  # backup store requires a rule. If null, egress is unrestricted.
  egress: null

serviceAccount:
  # Create a ServiceAccount. Its token is not mounted.
  create: true
  # ServiceAccount name. Defaults to the full name of the release, or to `default` if create is false.
  name: ""
  # Annotations for the ServiceAccount.
  annotations: {}

# Pod anti-affinity preset that places members on different Kubernetes nodes: soft (preferred), hard (required) or
# off.
antiAffinity: soft

# Topology spread preset that distributes members across zones: soft, hard or off.
zoneSpread: soft

# Custom affinity rules. Overrides antiAffinity.
affinity: {}

# Custom topology spread constraints. Overrides zoneSpread.
topologySpreadConstraints: []

# Labels that a Kubernetes node must have to run the pods.
nodeSelector: {}

# Tolerations for the pods.
tolerations: []

# PriorityClass name for the pods.
priorityClassName: ""

# Additional labels for the pods.
podLabels: {}

# Additional annotations for the pods.
podAnnotations: {}

# Security context for all pods. Set a field to null to omit it. On OpenShift, omit runAsUser, runAsGroup and fsGroup.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# Security context for all containers.
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

# Additional pod spec fields for all pods, such as dnsConfig or runtimeClassName.
podSpec: {}

updateStrategy:
  # How an upgrade replaces the pods: RollingUpdate, or OnDelete to replace only those that you delete.
  type: RollingUpdate
  # Options for RollingUpdate. With {partition: 1}, the first pod keeps the previous release, so that you can roll
  # back. Ignored while recover.cluster is set.
  rollingUpdate: {}

# Number of seconds that a new pod must be ready before a rolling update continues.
minReadySeconds: 0

# Additional environment variables, in the format of a container `env` field.
extraEnv: []

# Sidecar containers to add to the member pods.
extraContainers: []

# Additional init containers. They run before any restore, and before the member starts.
extraInitContainers: []

# Additional volumes for the pods.
extraVolumes: []

# Volume mounts for extraVolumes.
extraVolumeMounts: []

# Additional resources to deploy with the release, such as an ExternalSecret or a Certificate. They are rendered as
# templates.
extraObjects: []

# Number of seconds that a terminating pod continues to serve after transferring leadership, so that its removal from
# the Service can propagate. The pod then exits within 10 seconds. A member that is removed from the cluster first
# continues to serve until its readiness probe fails, for up to 60 seconds.
leaveSeconds: 5

startupProbe:
  # Startup probe interval in seconds. The probe succeeds once the pod has become ready.
  periodSeconds: 2
  # Number of consecutive failures before the container is restarted. The default allows one hour, because replaying a
  # large journal takes minutes, and a restart does not help a node that is waiting for other members.
  failureThreshold: 1800

readinessProbe:
  # Readiness probe interval in seconds. The probe succeeds if the node can serve linearizable reads.
  periodSeconds: 3
  # Number of consecutive failures before the pod is removed from the Service. A leader election takes about one
  # second.
  failureThreshold: 3

livenessProbe:
  # Liveness probe interval in seconds. The result does not depend on other members.
  periodSeconds: 10
  # Number of consecutive failures before the container is restarted.
  failureThreshold: 6

membership:
  # Run a Job during `helm upgrade` that adds and removes members to match the number of replicas.
  enabled: true
  # Timeout for the membership Job, in seconds.
  timeoutSeconds: 300

jobs:
  # Labels for Job and `helm test` pods. The default disables Istio sidecar injection, because the sidecar would
  # prevent the pod from completing.
  podLabels:
    sidecar.istio.io/inject: "false"
  # Annotations for Job and `helm test` pods. The default disables Linkerd sidecar injection.
  podAnnotations:
    linkerd.io/inject: disabled
  # Resource requests and limits for Job and `helm test` pods. Each pod runs a single `raftkv` command.
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
    limits:
      memory: 256Mi

monitoring:
  serviceMonitor:
    # Create a ServiceMonitor for the Prometheus operator.
    enabled: false
    # Scrape interval.
    interval: 15s
    # Labels that Prometheus uses to discover the ServiceMonitor.
    labels: {}
  prometheusRule:
    # Create a PrometheusRule with the raftkv alerting rules, scoped to this release.
    enabled: false
    # PromQL label matchers that select this release's nodes, such as job="kv". Defaults to the labels set by the
    # chart's ServiceMonitor.
    selector: ""
    # Base URL for the runbook links in alerts. Set it to your copy of docs/operations.md, such as
    # https://wiki.example/raftkv/operations.html.
    runbookUrl: ""
    # Labels that Prometheus uses to discover the PrometheusRule.
    labels: {}
  dashboards:
    # Create a ConfigMap that provides the raftkv dashboard to the Grafana sidecar.
    enabled: false
    # Labels that the Grafana sidecar uses to discover the ConfigMap.
    labels:
      grafana_dashboard: "1"
