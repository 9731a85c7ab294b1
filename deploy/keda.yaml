# Autoscales Celery workers with KEDA according to a queue's load, down to zero when it is idle.
#
# Apply it in the same namespace as deploy/kubernetes.yaml. KEDA needs a read-only user:
#
#     kubectl create secret generic raftmq-keda --from-literal=username=keda \
#       --from-literal=password="$(raftmq user add keda --role monitor --vhost /)"
#
# KEDA must also trust the nodes' CA: put ca.crt in the /custom/ca directory of the KEDA operator (see
# https://keda.sh/docs/latest/operate/security/). Because KEDA runs in its own namespace, the nodes'
# certificate must include the qualified name used in the URL below.
#
# In the URL, adjust the namespace (`default`), the virtual host (`/`, encoded as %2F) and the queue
# (`celery`). Also adjust the name of the worker Deployment (`worker`).

apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: raftmq
spec:
  secretTargetRef:
    - {parameter: username, name: raftmq-keda, key: username}
    - {parameter: password, name: raftmq-keda, key: password}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: worker
spec:
  scaleTargetRef: {name: worker}
  minReplicaCount: 0
  maxReplicaCount: 20
  pollingInterval: 10
  # Scale to zero after this many seconds without tasks. A terminating worker finishes its running
  # tasks first, within the terminationGracePeriodSeconds of its Deployment.
  cooldownPeriod: 300
  triggers:
    - type: metrics-api
      metadata:
        url: https://raftmq.default.svc:7652/queues/%2F/celery/load
        # Deliverable plus running tasks. Counting running tasks keeps busy workers from being stopped.
        valueLocation: total
        # Tasks per worker. Set this to the worker's --concurrency.
        targetValue: "4"
        authMode: basic
      authenticationRef: {name: raftmq}
