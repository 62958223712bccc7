# One release is one region. server/deploy/README.md explains installation, scaling and recovery.

# The name that all regions of a deployment share. It and the region's name must be those in the certificate.
cluster: tidemark
region:
  name: east
  # Unique among the regions, and never reused.
  id: 1

# At least 3. Install with 3 and grow in steps of 3, so that every step has one pod per zone.
replicas: 3

# Whether the first three pods may start a new region on empty volumes. Turn it off once the region runs.
bootstrap: true

image:
  # No image is published. Build server/deploy/Dockerfile and push it to your registry.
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

# A Secret with the variables for the witness of automatic failover, such as AWS_ACCESS_KEY_ID.
witnessSecretName: ""

zones:
  # The label of Kubernetes nodes whose value becomes node.zone. It needs three values.
  # In a cluster with one zone, use kubernetes.io/hostname.
  label: topology.kubernetes.io/zone

storage:
  size: 100Gi
  # The class must have volumeBindingMode: WaitForFirstConsumer. Default: the cluster's default class.
  className: ""

# Unless settings.node.memory is set, a node uses half of the memory limit and leaves the rest to the page cache.
resources:
  requests:
    cpu: "2"
    memory: 4Gi
  limits:
    memory: 4Gi

termination:
  # The time that a pod may take to drain when the StatefulSet shrinks. A restart does not use it up.
  gracePeriodSeconds: 86400
  # How long a pod postpones its restart while other replicas are missing or still catching up.
  restartWaitSeconds: 300

# More settings of tidemarkd by section, such as {node: {memory: 3GiB}}. See docs/reference/settings.md.
settings: {}

peerService:
  # A Service through which other regions and their clients reach this one. It must not terminate TLS.
  enabled: false
  type: LoadBalancer
  annotations: {}
  loadBalancerSourceRanges: []

serviceMonitor:
  # Requires the Prometheus Operator.
  enabled: false
  # A Secret whose key `token` holds an API token with the permission `monitor`.
  tokenSecretName: ""
  interval: 15s
  labels: {}

# CronJobs; see docs/operations/backup.md. The alert TidemarkJobOverdue assumes daily runs.
jobs:
  # An s3://, az:// or gs:// URL, for backup and prune.
  location: ""
  # A Secret with the store's AWS_*, AZURE_* or GOOGLE_* variables, or a service account that has a role there.
  storeSecretName: ""
  serviceAccountName: ""
  # A Secret whose key `token` holds an API token. backup needs `read` on the tables, and verify needs `admin` on them.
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
  # Compares all replicated tables with their peers.
  verify:
    enabled: false
    schedule: "0 4 * * *"
  deadlineSeconds: 82800
  resources:
    requests:
      cpu: 500m
      memory: 512Mi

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
  # More flags. To fail over, name the other region's peerService: [--region-addresses, "west.example.com:7311"].
  extraArgs: []
  resources:
    requests:
      cpu: "1"
      memory: 1Gi

# Gateways for PostgreSQL clients; see docs/guides/sql.md.
sql:
  enabled: false
  replicas: 2
  # A Secret with tls.crt and tls.key.
  tlsSecretName: ""
  # More flags. To fail over, name the other region's peerService: [--region-addresses, "west.example.com:7311"].
  extraArgs: []
  resources:
    requests:
      cpu: "1"
      memory: 4Gi

clusterDomain: cluster.local
podAnnotations: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
# For files that settings refer to, such as auth.jwt_keys.
extraVolumes: []
extraVolumeMounts: []
