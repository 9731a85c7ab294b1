# Default values. They produce the same resources as deploy/kubernetes.yaml, plus the upgrade jobs.

# The number of nodes. `helm upgrade` adds or removes nodes to match it.
nodes: 3

# The replicas of each shard, up to one per node: 3 tolerate one failure, and 5 tolerate two.
# With 0, the cluster keeps its current number, which is 3 for a new one.
replicationFactor: 0

# Build the image with `make image`. pullSecrets lists the credentials for a private registry.
image: raftmq:latest
pullSecrets: []

# The volume of each node, preferably a local SSD. Kubernetes does not allow changing this later.
# An empty class selects the default storage class. The node's data file may use 90% of the size.
# If you enlarge the volumes manually, set RAFTMQ_STORE_BYTES_MAX in `settings`.
storage:
  size: 100Gi
  class: ""

resources:
  requests: {cpu: "1", memory: 1Gi}
  limits: {memory: 2Gi}

# required: one node per machine; a pod stays Pending if there are too few machines.
# preferred: nodes share a machine if necessary, so one machine failure can stop the cluster.
antiAffinity: required

# Standard pod spec fields. `affinity` is merged with the rule above. nodeSelector, tolerations
# and affinity.nodeAffinity also apply to the jobs.
nodeSelector: {}
tolerations: []
affinity: {}

# Annotations for the pods of the nodes and jobs.
podAnnotations: {}

# The Secret that contains ca.crt, tls.crt, tls.key, cluster.secret and admin.password.
# Defaults to the release name, which is the Secret that `raftmq secrets helm` prints.
secret: ""

# Users to create, each with a Secret that holds its password under the key `password`. The chart never
# changes passwords or deletes users; use `raftmq user` for that. It logs in with admin.password, so
# update that key whenever you change the admin password.
#
#   users:
#     shop: {secret: shop-password, vhost: shop, role: app}
users: {}

# Scheduled backups to an existing PersistentVolumeClaim, for example with schedule "0 4 * * *".
# The newest `keep` files are kept, and the claim needs space for one more. A backup gets the same
# resources as a node, and is stopped after six hours.
backup:
  schedule: ""
  claim: ""
  keep: 7
  # The longest time between two backups, such as "6h", for the warning about a missed one. By
  # default it is a day, week, month or year, depending on the schedule.
  every: ""

# Creates a new one-node release from a backup file on this claim. Clear both in the next upgrade.
# The cluster delivers nothing until `raftmq cluster resume`.
restore:
  claim: ""
  file: ""

# Allows an upgrade while pods are down. A pod then gets the new values only when you delete it,
# and changes to `users` and `replicationFactor` wait until this is false again.
repair: false

# How long an upgrade waits for replicas to move. Keep it 30 s below Helm's --timeout.
hookTimeoutSeconds: 270

# The client Service. Clients must also be able to resolve the nodes' DNS names.
service:
  type: ClusterIP
  annotations: {}

# For the Prometheus Operator. The Secret holds the `username` and `password` of a user with the
# `monitor` role in all virtual hosts. `labels` must match your Prometheus's selector.
serviceMonitor:
  enabled: false
  secret: prometheus-user
  interval: 15s
  labels: {}

# Node settings, for example {RAFTMQ_SHARDS: 16, RAFTMQ_LOG_FORMAT: text}. They override the chart's
# own settings, except that the ports cannot be changed.
settings: {}
