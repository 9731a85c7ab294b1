# The values of a new cluster. With these, the chart makes what deploy/kubernetes.yaml has.

# How many nodes found the cluster: 3 survive the loss of one, 5 the loss of two. docs/install.md says
# how to change it later.
nodes: 3

# Build it with `make image`. pullSecrets names the secrets with the logins of a private registry.
image: raftmq:latest
pullSecrets: []

# Each node has a volume of this size. It should be a local SSD. Kubernetes lets nobody change this
# later. An empty class is the default class of the Kubernetes cluster. The node's data file
# may use 90% of the size. If you enlarge the volumes yourself, set RAFTMQ_STORE_BYTES_MAX in `settings`.
storage:
  size: 100Gi
  class: ""

resources:
  requests: {cpu: "1", memory: 1Gi}
  limits: {memory: 2Gi}

# required: one node per machine, and a pod stays Pending if there are too few machines.
# preferred: nodes share a machine if necessary, whose failure can then stop the cluster.
antiAffinity: required

# As in a pod's spec. `affinity` is added to the rule above. The job that adds users gets
# nodeSelector, tolerations and affinity.nodeAffinity too.
nodeSelector: {}
tolerations: []
affinity: {}

# Annotations of the nodes' pods.
podAnnotations: {}

# The secret with ca.crt, tls.crt, tls.key, cluster.secret and admin.password. If it is empty, the
# secret has the name of the release.
secret: ""

# Users that the chart adds. The password is in a secret, under the key `password`. The chart changes
# no password and deletes no user: `raftmq user` does. It logs in with admin.password, so update that
# key of the secret when you change the password of admin.
#
#   users:
#     shop: {secret: shop-password, vhost: shop, role: app}
users: {}

# The service for clients. Clients must also be able to resolve the names of the nodes.
service:
  type: ClusterIP
  annotations: {}

# For the Prometheus Operator. The secret has the keys `username` and `password` of a user with the
# role `monitor` in all virtual hosts. `labels` are those that your Prometheus selects.
serviceMonitor:
  enabled: false
  secret: prometheus-user
  interval: 15s
  labels: {}

# Settings of the nodes, as in {RAFTMQ_SHARDS: 16, RAFTMQ_LOG_FORMAT: text}. They override those that
# the chart sets. The ports cannot be changed.
settings: {}
