{{- $name := .Release.Name }}
{{- $nodes := int .Values.nodes }}
{{- $timeout := int (.Values.hookTimeoutSeconds | default 270) }}
{{- $prepare := list "prepare" }}
{{- if .Values.repair }}{{ $prepare = append $prepare "--repair" }}{{ end }}
{{- if .Release.IsInstall }}{{ $prepare = append $prepare "--may-be-new" }}{{ end }}
{{- /* A rollback can change the number of pods too, and is often the fix for an unhealthy cluster. */}}
{{- $jobs := dict
  "upgrade" (dict "hook" "pre-upgrade" "args" $prepare)
  "rollback" (dict "hook" "pre-rollback" "args" (list "prepare" "--repair"))
}}
{{- $factor := min (.Values.replicationFactor | default 0) $nodes }}
{{- if and (ge $factor 3) (not .Values.repair) }}
{{- $args := list "replicas" (printf "--factor=%d" $factor) }}
{{- $_ := set $jobs "replicas" (dict "hook" "post-install,post-upgrade,post-rollback" "args" $args) }}
{{- end }}
{{- range $job, $has := $jobs }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $job }}
  annotations:
    helm.sh/hook: {{ $has.hook }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  # The program has its own timeout. This one also covers an image that cannot be pulled.
  activeDeadlineSeconds: {{ add $timeout 25 }}
  backoffLimit: 0
  ttlSecondsAfterFinished: 86400
  template:
    metadata: {{- include "raftmq.jobMetadata" $ | nindent 6 }}
    spec:
      {{- include "raftmq.jobPod" $ | nindent 6 }}
      containers:
        - name: {{ $job }}
          {{- include "raftmq.container" $ | nindent 10 }}
          resources: {{- include "raftmq.hookResources" $ | nindent 12 }}
          env:
            - name: PREVIOUS_NODES
              valueFrom:
                configMapKeyRef: {name: {{ $name }}-nodes, key: RAFTMQ_CLUSTER_NODES, optional: true}
            - {name: RAFTMQ_CLUSTER_NODES, value: {{ include "raftmq.nodeList" $ | quote }}}
            {{- include "raftmq.env" $ | trim | nindent 12 }}
          command:
            - python
            - -c
            - | {{- $.Files.Get "upgrade_hook.py" | nindent 14 }}
          args:
            {{- toYaml $has.args | nindent 12 }}
            - --release={{ $name }}
            - --timeout={{ $timeout }}
            - --pods
            {{- range until $nodes }}
            - {{ ($.Values.settings | default dict).RAFTMQ_NODE_ID | default (printf "%s-%d" $name .) | quote }}
            {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftmq}
            - {name: secrets, mountPath: /etc/raftmq, readOnly: true}
      volumes:
        - name: data
          emptyDir: {}
        - name: secrets
          secret: {secretName: {{ $.Values.secret | default $name }}, defaultMode: 0440}
{{- end }}
