# One release is one region. server/deploy/README.md explains installation, scaling and recovery.

# The name that all regions of a deployment share. It and the region's name must be those in the certificate.
cluster: tidemark
region:
  name: east
  # Unique among the regions, and never reused.
  id: 1

# The number of nodes. Install with 3 and grow in steps of 3, so that every step has one pod per zone.
replicas: 3

# Whether the first three pods found a new region at their first start. They never do so again in this release, even
# on empty volumes. With false, they only join.
bootstrap: true

image:
  # Push the release's image to your registry, and name it here.
  repository: tidemark
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

tls:
  # A Secret with ca.crt, tls.crt and tls.key. Default: NAME-tls. Pods reload it without a restart.
  secretName: ""
  certManager:
    # Lets cert-manager fill that Secret. The issuer must provide ca.crt and allow URI names.
    enabled: false
    issuerRef: {}
    # More names for the certificate, such as that of the load balancer.
    dnsNames: []

zones:
  # The label of Kubernetes nodes whose value becomes node.zone. It needs three values.
  # In a cluster with one zone, use kubernetes.io/hostname.
  label: topology.kubernetes.io/zone

storage:
  # Enough for a trial; docs/operations/sizing.md has the size for a fleet. The README says how to raise it later.
  size: 100Gi
  # The class must have volumeBindingMode: WaitForFirstConsumer. Default: the cluster's default class, which on AKS is
  # too slow for a fleet. The README creates one.
  className: ""

termination:
  # The time that a pod may take to drain when the StatefulSet shrinks. A restart does not use it up.
  gracePeriodSeconds: 86400
  # How long a pod postpones its restart while other replicas are missing or still catching up.
  restartWaitSeconds: 300

# More settings of tidemarkd by section, such as {node: {memory: 3GiB}}. See docs/reference/settings.md.
settings: {}

# Pod values for the nodes only; see the end of this file.
nodes:
  # Unless settings.node.memory is set, a node uses half of the memory limit and leaves the rest to the page cache.
  resources:
    requests: {cpu: "2", memory: 4Gi}
    limits: {memory: 4Gi}

# InfluxDB's write API, on port 8086 of the nodes' Services. gRPC and Arrow Flight are always on port 7311.
influx:
  enabled: false

# The Service through which other regions, and clients outside this Kubernetes cluster, reach the nodes.
peerService: &external
  enabled: false
  # Or NodePort. A load balancer must not terminate TLS.
  type: LoadBalancer
  # Asks Azure, AWS and Google Cloud for a private address. On another cloud, add its annotation.
  internal: true
  annotations: {}
  loadBalancerSourceRanges: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, "fc00::/7"]

# The peerService of each other region, such as ["west.example.com:7311"]. Ingest and the gateways fail over to them.
peerAddresses: []

# Limits who may connect to the pods. The release's own pods may, and a port of a load balancer is left to its source
# ranges. Both lists have the form of a NetworkPolicy's `from`.
networkPolicy:
  enabled: true
  # Who may use the nodes and the gateways. Default: the pods of this namespace.
  clients:
    - podSelector: {}
  # Who may reach the metrics and the console.
  monitoring:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: monitoring}

# Listeners accept IPv4 and IPv6. Use 0.0.0.0 if the hosts' kernel was started without IPv6.
listenAddress: "[::]"
clusterDomain: cluster.local

serviceMonitor:
  # Requires the Prometheus Operator.
  enabled: false
  # A Secret whose key `token` holds an API token with the permission `monitor`.
  tokenSecretName: ""
  interval: 15s
  labels: {}

# One Deployment of tidemark-kafka per entry; see docs/guides/kafka.md.
kafka: {}
#  readings:
#    brokers: kafka-1:9092,kafka-2:9092
#    topics: [readings]
#    group: tidemark
#    table: telemetry
#    deadLetterTopic: readings-rejected
#    # A Secret whose key `token` holds an API token with `write` on the table.
#    tokenSecretName: ingest-token
#    # Optional. A Secret with kafka.properties for TLS and SASL. All its files are in /etc/tidemark/kafka.
#    configSecretName: ""
#    extraArgs: [--row, "{device}"]
#    # At most one per partition.
#    replicas: 2
#    resources: {requests: {cpu: "1", memory: 512Mi}}

# One Deployment of tidemark-archive per entry; see docs/guides/archive.md.
archive: {}
#  telemetry:
#    table: telemetry
#    # The URL of an object store. Its credentials come from extraEnvFrom or from the service account.
#    location: az://lake/telemetry
#    # A Secret whose key `token` holds an API token with `read` and `history` on the table.
#    tokenSecretName: archive-token
#    # The first start needs --create. Remove it afterwards, so that a wrong location cannot begin a new archive.
#    extraArgs: [--interval, 5m]
#    # When a CronJob merges small files and deletes unused ones; "" turns the job off.
#    maintenanceSchedule: "0 2 * * *"
#    # That job deletes the days that are older than this. Default: never.
#    expireAfter: 400d
#    # Further replicas do no harm, but each reads the whole stream.
#    replicas: 1
#    resources: {requests: {cpu: "1", memory: 1536Mi}}

# CronJobs; see docs/operations/backup.md. The alert TidemarkJobOverdue assumes these intervals.
jobs:
  # The URL of an object store. Its credentials come from extraEnvFrom or from the service account.
  location: ""
  # A Secret whose key `token` holds an API token. It needs `monitor`, and `admin` on the tables.
  tokenSecretName: ""
  backup:
    enabled: false
    schedule: "0 1 * * *"
    tables: []
  prune:
    enabled: false
    schedule: "0 13 * * *"
    keep: 7
    keepWithin: 30d
  # Compares all replicated tables with their peers: the recent cells daily, and all cells monthly.
  verify:
    enabled: false
    schedule: "0 4 * * *"
    # The oldest timestamp that the daily job compares; empty for all.
    since: -2d
    fullSchedule: "0 6 1 * *"
    # Stored bytes per second; empty for no limit. The monthly job must finish within deadlineSeconds.
    rate: 32MiB
    # The URL at which a job saves its progress for the next pod; `location` if empty. Without either, a new pod
    # starts again.
    progressLocation: ""
  # Has no schedule and no deadline. Start it with `kubectl create job --from`.
  restore:
    enabled: false
    # Its own token, with `admin` on the cluster.
    tokenSecretName: ""
    # The flags of `tidemark backup restore`, such as [--table, telemetry_restored].
    args: []
  deadlineSeconds: 82800
  resources:
    requests: {cpu: 500m, memory: 512Mi}

# Gateways for HBase clients; see docs/guides/hbase.md.
hbase:
  enabled: false
  replicas: 2
  # For mutual TLS: a Secret with ca.crt, tls.crt and tls.key, and one with identities.toml and its token files.
  tlsSecretName: ""
  identitiesSecretName: ""
  # Or plaintext, which clients before 2.6 need. Every pod that can reach the gateways then has the grants of the
  # API token in the key `token` of this Secret.
  insecure: false
  tokenSecretName: ""
  extraArgs: []
  resources:
    requests: {cpu: "1", memory: 1Gi}

# Gateways for PostgreSQL clients; see docs/guides/sql.md.
sql:
  enabled: false
  replicas: 2
  # A Secret with tls.crt and tls.key.
  tlsSecretName: ""
  # For clients outside this Kubernetes cluster.
  externalService: *external
  extraArgs: []
  resources:
    requests: {cpu: "1", memory: 4Gi}

# Pod values. Here they apply to every workload. Under nodes, kafka.NAME, archive.NAME, jobs, hbase or sql they apply
# to that one: its maps are merged with these, and its lists are appended.
podLabels: {}
podAnnotations: {}
serviceAccount:
  # An existing account. Default: the chart creates one for each workload, with these annotations.
  name: ""
  annotations: {}
# On OpenShift, set the three IDs to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 7311
  runAsGroup: 7311
  fsGroup: 7311
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
resources: {}
nodeSelector: {}
affinity: {}
tolerations: []
priorityClassName: ""
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
