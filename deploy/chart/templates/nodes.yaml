{{- /* See deploy/kubernetes.yaml for the rationale behind these settings. */ -}}
{{- $name := .Release.Name }}
{{- $restore := .Values.restore | default dict }}
{{- if and $restore.file (or .Release.IsUpgrade (ne (int .Values.nodes) 1)) }}
{{- fail "a backup is restored into a new release: install with --set nodes=1, and then upgrade with --set restore.claim=,restore.file=,nodes=3. If the restore has failed, uninstall the release first" }}
{{- else if and $restore.claim (not $restore.file) }}
{{- fail "restore.claim needs restore.file. After a restore, clear both" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-nodes
  labels: {app: {{ $name }}}
data:
  RAFTMQ_CLUSTER_NODES: {{ include "raftmq.nodeList" . | quote }}
  {{- if and .Release.IsUpgrade (not .Values.repair) (gt (int .Values.nodes) 1) }}
  # The upgrade job has found a cluster, so new pods that cannot reach it must not create another.
  RAFTMQ_JOIN: {{ regexReplaceAll "(^|,)[^:,]*:" (include "raftmq.nodeList" .) "${1}" | quote }}
  {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.nodes }}
  podManagementPolicy: Parallel
  {{- if .Values.repair }}
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  {{- else }}
  updateStrategy: {type: RollingUpdate}
  {{- end }}
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels: {app: {{ $name }}}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "raftmq.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: 90
      affinity: {{- include "raftmq.affinity" . | nindent 8 }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: {{ $name }}}
      {{- if $restore.file }}
      initContainers:
        - name: restore
          {{- include "raftmq.container" . | nindent 10 }}
          envFrom: [configMapRef: {name: {{ $name }}-nodes}]
          env: {{- include "raftmq.env" . | trim | nindent 12 }}
          command:
            - sh
            - -ec
            - |
              # A restarted pod keeps its data. Data from elsewhere makes `restore` fail.
              source=/var/lib/raftmq/restored-from
              if ! [ -e "$RAFTMQ_DATA_DIR/data.mdb" ]; then
                printf %s "$1" >$source && sync $source
              elif printf %s "$1" | cmp -s - $source; then
                exit
              fi
              [ -e "/backups/$1" ] || { echo "The volume contains:"; ls /backups; }
              # Images before 0.6.0 pause only with the option.
              exec raftmq restore "/backups/$1" --paused
            - restore
            - {{ quote $restore.file }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftmq}
            - {name: secrets, mountPath: /etc/raftmq, readOnly: true}
            - {name: backups, mountPath: /backups, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      {{- end }}
      containers:
        - name: raftmq
          {{- include "raftmq.container" . | nindent 10 }}
          envFrom: [configMapRef: {name: {{ $name }}-nodes}]
          env: {{- include "raftmq.env" . | trim | nindent 12 }}
            {{- if not (hasKey (.Values.settings | default dict) "RAFTMQ_APP_PASSWORD_FILE") }}
            - name: RAFTMQ_APP_PASSWORD_FILE
              valueFrom:
                secretKeyRef: {name: {{ .Values.secret | default $name }}, key: RAFTMQ_APP_PASSWORD_FILE, optional: true}
            {{- end }}
          ports:
            - {name: clients, containerPort: 7650}
            - {name: peers, containerPort: 7651}
            - {name: http, containerPort: 7652}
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
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - >-
                    RAFTMQ_CA=/etc/raftmq/ca.crt
                    raftmq cluster check-stop $RAFTMQ_NODE_ID --wait 60s
                    --url "raftmqs://$RAFTMQ_NODE_ID.{{ $name }}-nodes,{{ $name }}-0.{{ $name }}-nodes,{{ $name }}-1.{{ $name }}-nodes"
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftmq}
            - {name: secrets, mountPath: /etc/raftmq, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: secrets
          secret: {secretName: {{ .Values.secret | default $name }}, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
        {{- if $restore.file }}
        - name: backups
          persistentVolumeClaim:
            claimName: {{ required "restore.claim must name the claim that contains the backup" $restore.claim | quote }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
