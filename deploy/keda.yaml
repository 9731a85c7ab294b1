# KEDA starts as many Celery workers as a queue needs, and none if it needs none.
#
# For the nodes of deploy/kubernetes.yaml, in the same namespace. KEDA needs a user that can only look:
#
#     kubectl create secret generic raftmq-keda --from-literal=username=keda \
#       --from-literal=password="$(raftmq user add keda --role monitor --vhost /)"
#
# It also has to trust the CA of the nodes, ca.crt: put it into the directory /custom/ca of KEDA's
# operator, see https://keda.sh/docs/latest/operate/security/. KEDA runs in a namespace of its own, so
# the certificate of the nodes needs the long name that is in the URL below.
#
# Change the namespace `default`, the virtual host `/`, which is %2F here, and the queue `celery` in the
# URL, and the name of the workers' Deployment, which is `worker` here.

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
  # The last worker ends when there was no task for so many seconds. A worker that has to end finishes
  # its tasks first, for as long as terminationGracePeriodSeconds of its Deployment allows.
  cooldownPeriod: 300
  triggers:
    - type: metrics-api
      metadata:
        url: https://raftmq.default.svc:7652/queues/%2F/celery/load
        # Deliverable and running tasks. Without the latter, workers would end under their tasks.
        valueLocation: total
        # Tasks for each worker: its --concurrency.
        targetValue: "4"
        authMode: basic
      authenticationRef: {name: raftmq}
