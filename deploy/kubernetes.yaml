# Three nodes on Kubernetes, secured with TLS, users and a cluster secret. The Helm chart in
# deploy/chart creates the same resources, and also checks upgrades, scales and takes backups.
#
#     raftmq init raftmq --no-resolve --file ~/raftmq.cluster
#     raftmq secrets helm ~/raftmq.cluster | kubectl apply -f -
#     kubectl apply -f deploy/kubernetes.yaml
#
# The Secret raftmq-app has the application's `url` and `ca.crt`. Do not give clients the Secret
# raftmq, because it grants full access. For clients in other namespaces, and for your own
# certificates, see docs/operations/kubernetes.md.
#
# Build the image from deploy/Dockerfile and set its name below. Each node needs a fast local disk.
#
# `kubectl scale` cannot add nodes, because a node that is not in RAFTMQ_CLUSTER_NODES refuses to
# start. See docs/operations/cluster.md for how to add one.
#
# Prometheus needs the CA and a user (`raftmq user add prometheus --role monitor --vhost '*'`):
#
#     scrape_configs:
#       - job_name: raftmq
#         scheme: https
#         tls_config: {ca_file: /etc/raftmq-user/ca.crt, server_name: raftmq}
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
# Gives each node a DNS name. Nodes must be able to reach each other before they become ready.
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
# Evict at most one pod at a time, because two of the three nodes are needed for a quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftmq
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: raftmq}
---
# The list is outside the pod template, so that changing it restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: raftmq-nodes
  labels: {app: raftmq}
data:
  RAFTMQ_CLUSTER_NODES: "raftmq-0:raftmq-0.raftmq-nodes:7651,\
    raftmq-1:raftmq-1.raftmq-nodes:7651,\
    raftmq-2:raftmq-2.raftmq-nodes:7651"
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftmq
  labels: {app: raftmq}
spec:
  serviceName: raftmq-nodes
  replicas: 3
  # Start in parallel, because no node is ready without a quorum. Updates still roll one at a time.
  podManagementPolicy: Parallel
  # A rollout does not wait for lower pods, so check that all are ready before you apply a change.
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels: {app: raftmq}
  template:
    metadata:
      labels: {app: raftmq}
    spec:
      # Covers the preStop hook below, plus up to 2 s for handing over leadership after SIGTERM.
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
          terminationMessagePolicy: FallbackToLogsOnError
          envFrom: [configMapRef: {name: raftmq-nodes}]
          env:
            - name: RAFTMQ_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: RAFTMQ_LOG_FORMAT, value: json}
            # 90% of the volume below. Change both together.
            - {name: RAFTMQ_STORE_BYTES_MAX, value: "96636764160"}
            # With an image before 0.6.0, remote clients would otherwise need no login while security is off.
            - {name: RAFTMQ_REQUIRE_SECURITY, value: "1"}
            - {name: RAFTMQ_TLS_CERT, value: /etc/raftmq/tls.crt}
            - {name: RAFTMQ_TLS_KEY, value: /etc/raftmq/tls.key}
            - {name: RAFTMQ_TLS_CA, value: /etc/raftmq/ca.crt}
            - {name: RAFTMQ_CLUSTER_SECRET_FILE, value: /etc/raftmq/cluster.secret}
            - {name: RAFTMQ_ADMIN_PASSWORD_FILE, value: /etc/raftmq/admin.password}
            # Set only by a Secret that has a password for the user `app`.
            - name: RAFTMQ_APP_PASSWORD_FILE
              valueFrom:
                secretKeyRef: {name: raftmq, key: RAFTMQ_APP_PASSWORD_FILE, optional: true}
          ports:
            - {name: clients, containerPort: 7650}
            - {name: peers, containerPort: 7651}
            - {name: http, containerPort: 7652}
          # Use /health, not /ready, because a node that is waiting for its peers must not be restarted.
          # Under load with a slow disk, a response can take as long as several writes.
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
          # A rolling update does not check the other nodes' health, so wait until it is safe to stop.
          # The command authenticates with the cluster secret instead of a user.
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - >-
                    RAFTMQ_CA=/etc/raftmq/ca.crt
                    raftmq cluster check-stop $RAFTMQ_NODE_ID --wait 60s
                    --url "raftmqs://$RAFTMQ_NODE_ID.raftmq-nodes,raftmq-0.raftmq-nodes,raftmq-1.raftmq-nodes"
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
