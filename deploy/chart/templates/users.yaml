{{- if .Values.users }}
# Creates the users once the cluster is available. Existing users keep their passwords.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-users
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  activeDeadlineSeconds: 280
  backoffLimit: 2
  template:
    spec:
      # Keep a failed pod so that its log can be inspected.
      restartPolicy: Never
      {{- with include "raftmq.placement" . | trim }}
      {{- . | nindent 6 }}
      {{- end }}
      {{- with (.Values.affinity | default dict).nodeAffinity }}
      affinity:
        nodeAffinity: {{- toYaml . | nindent 10 }}
      {{- end }}
      {{- with .Values.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ . }}
        {{- end }}
      {{- end }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: users
          image: {{ .Values.image }}
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            - {name: RAFTMQ_URL, value: "raftmqs://{{ .Release.Name }}"}
            - {name: RAFTMQ_CA, value: /etc/raftmq/ca.crt}
            - {name: RAFTMQ_USER, value: admin}
            - {name: RAFTMQ_PASSWORD_FILE, value: /etc/raftmq/admin.password}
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
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: admin, mountPath: /etc/raftmq, readOnly: true}
            - {name: users, mountPath: /etc/raftmq-users, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: admin
          secret:
            secretName: {{ .Values.secret | default .Release.Name }}
            defaultMode: 0440
            items:
              - {key: ca.crt, path: ca.crt}
              - {key: admin.password, path: admin.password}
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
