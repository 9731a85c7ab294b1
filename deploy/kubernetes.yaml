# Three nodes on Kubernetes, with TLS, users and a secret of the cluster. The Helm chart in
# deploy/chart makes the same, and has values for what people change.
#
#     cd "$(mktemp -d)"
#     .../deploy/certificates.sh raftmq,raftmq-0.raftmq-nodes,raftmq-1.raftmq-nodes,raftmq-2.raftmq-nodes
#     kubectl create secret generic raftmq --from-file=raftmq/
#     kubectl create configmap raftmq-ca --from-file=raftmq/ca.crt
#     kubectl apply -f .../deploy/kubernetes.yaml
#
# Clients in the same namespace connect to raftmqs://raftmq. They mount the ConfigMap raftmq-ca, which
# has the CA alone. The secret is for the nodes: with it a program could do everything. The password
# of the first user, admin, is in admin.password. For clients of other namespaces, use the long names
# (raftmq-0.raftmq-nodes.NAMESPACE.svc) here and for the certificate.
#
# Build the image with deploy/Dockerfile and name it below. Each node needs a fast local disk.
#
# `kubectl scale` adds no nodes: one that RAFTMQ_CLUSTER_NODES does not name refuses to start. How to
# add nodes is in docs/operate.md.
#
# Prometheus needs a user, of `raftmq user add prometheus --role monitor --vhost '*'`, and the CA:
#
#     scrape_configs:
#       - job_name: raftmq
#         scheme: https
#         tls_config: {ca_file: /etc/raftmq-ca/ca.crt, server_name: raftmq}
#         basic_auth: {username: prometheus, password_file: /etc/raftmq-user/password}
#         dns_sd_configs:
#           - {names: [raftmq-nodes], type: A, port: 7652}

apiVersion: v1
kind: Service
metadata:
  name: raftmq
  labels: {app: raftmq}
spec:
  type: ClusterIP
  selector: {app: raftmq}
  ports:
    - {name: clients, port: 7650}
    - {name: http, port: 7652}
---
# The name of each node. Nodes have to find one another before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: raftmq-nodes
  labels: {app: raftmq}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: raftmq}
  ports:
    - {name: clients, port: 7650}
    - {name: peers, port: 7651}
---
# Kubernetes empties one machine at a time: two of three nodes have to run.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftmq
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: raftmq}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftmq
  labels: {app: raftmq}
spec:
  serviceName: raftmq-nodes
  replicas: 3
  # Together: no node is ready before most of them run. An update still waits for each.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: raftmq}
  template:
    metadata:
      labels: {app: raftmq}
    spec:
      # For preStop below, and then at SIGTERM a node hands its shards over, for at most 2 s.
      terminationGracePeriodSeconds: 90
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      # One node per machine. With two machines the third pod stays Pending, because a machine that
      # runs two of three nodes takes the cluster down when it fails. For a trial on fewer machines,
      # remove this rule.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: raftmq}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: raftmq}
      containers:
        - name: raftmq
          image: raftmq:latest
          env:
            - name: RAFTMQ_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: RAFTMQ_CLUSTER_NODES
              value: "raftmq-0:raftmq-0.raftmq-nodes:7651,\
                raftmq-1:raftmq-1.raftmq-nodes:7651,\
                raftmq-2:raftmq-2.raftmq-nodes:7651"
            - {name: RAFTMQ_LOG_FORMAT, value: json}
            # 90% of the volume below. Change both together.
            - {name: RAFTMQ_STORE_BYTES_MAX, value: "96636764160"}
            # A node does not start without what follows.
            - {name: RAFTMQ_REQUIRE_SECURITY, value: "1"}
            - {name: RAFTMQ_TLS_CERT, value: /etc/raftmq/tls.crt}
            - {name: RAFTMQ_TLS_KEY, value: /etc/raftmq/tls.key}
            - {name: RAFTMQ_TLS_CA, value: /etc/raftmq/ca.crt}
            - {name: RAFTMQ_CLUSTER_SECRET_FILE, value: /etc/raftmq/cluster.secret}
            - {name: RAFTMQ_ADMIN_PASSWORD_FILE, value: /etc/raftmq/admin.password}
          ports:
            - {name: clients, containerPort: 7650}
            - {name: peers, containerPort: 7651}
            - {name: http, containerPort: 7652}
          # A node that waits for the others must not be restarted for it: /ready is not for that.
          # With a slow disk and under load, an answer takes as long as several writes.
          startupProbe:
            httpGet: {path: /health, port: http}
            timeoutSeconds: 10
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /health, port: http}
            timeoutSeconds: 10
            failureThreshold: 5
          readinessProbe:
            httpGet: {path: /ready, port: http}
            timeoutSeconds: 5
            periodSeconds: 2
          # An update does not look whether the other nodes are well: this node waits for them. It
          # needs no user, because it has the secret of the nodes. Only hosts of RAFTMQ_CLUSTER_NODES
          # are asked with it.
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - >-
                    RAFTMQ_CA=/etc/raftmq/ca.crt
                    raftmq cluster check-stop $RAFTMQ_NODE_ID --wait 60s
                    --url "raftmqs://$RAFTMQ_NODE_ID.raftmq-nodes:7650,raftmq-0.raftmq-nodes:7650,raftmq-1.raftmq-nodes:7650"
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftmq}
            - {name: secrets, mountPath: /etc/raftmq, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: secrets
          secret: {secretName: raftmq, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
