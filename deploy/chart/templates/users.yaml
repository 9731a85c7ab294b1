{{- if and .Values.users (not .Values.repair) }}
# Creates the users once the cluster is available. Existing users keep their passwords.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-users
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  activeDeadlineSeconds: 280
  backoffLimit: 2
  template:
    metadata: {{- include "raftmq.jobMetadata" . | nindent 6 }}
    spec:
      {{- include "raftmq.jobPod" . | nindent 6 }}
      containers:
        - name: users
          {{- include "raftmq.container" . | nindent 10 }}
          resources: {{- include "raftmq.hookResources" . | nindent 12 }}
          env: {{- include "raftmq.adminEnv" . | nindent 12 }}
          command:
            - sh
            - -ec
            - |
              # Exit code 2 means no response yet, and 1 a rejection. A new cluster briefly rejects
              # admin, until it has created that user.
              rejections=0
              until raftmq user list >/tmp/users; do
                if [ $? = 1 ] && [ $((rejections += 1)) = 4 ]; then
                  echo "If the admin password has changed, store the current one in the key" \
                    "admin.password of the secret {{ .Values.secret | default .Release.Name }} and upgrade again." >&2
                  exit 1
                fi
                sleep 2
              done
              {{- range $user, $has := .Values.users }}
              {{- $role := printf "--role '%s' --vhost '%s'" ($has.role | default "app") ($has.vhost | default "/") }}
              if raftmq user show '{{ $user }}' >/tmp/user 2>&1; then
                raftmq user grant '{{ $user }}' {{ $role }}
              else
                raftmq user add '{{ $user }}' {{ $role }} --password-file '/etc/raftmq-users/{{ $user }}'
              fi
              {{- end }}
          volumeMounts:
            - {name: admin, mountPath: /etc/raftmq, readOnly: true}
            - {name: users, mountPath: /etc/raftmq-users, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        {{- include "raftmq.adminVolume" . | nindent 8 }}
        - name: users
          projected:
            defaultMode: 0440
            sources:
              {{- range $user, $has := .Values.users }}
              - secret:
                  name: {{ $has.secret }}
                  items: [{key: password, path: {{ $user | quote }}}]
              {{- end }}
        - name: tmp
          emptyDir: {}
{{- end }}
