{{- $backup := .Values.backup | default dict }}
{{- if $backup.schedule }}
{{- $name := .Release.Name }}
{{- $urls := list }}
{{- range splitList "," (include "raftmq.nodeList" .) }}
{{- $urls = append $urls (printf "https://%s:7652" (regexReplaceAll "^[^:]*:|:[^:]*$" . "")) }}
{{- end }}
{{- /* An upper bound for the time between two runs. */}}
{{- $every := "366d" }}
{{- $days := regexReplaceAll " +" (trim $backup.schedule | replace "?" "*") " " }}
{{- if regexMatch "( [*] [*] [*]|@hourly|@daily|@midnight)$" $days }}
{{- $every = "1d" }}
{{- else if regexMatch "( [*] [*] [^ ]+|@weekly)$" $days }}
{{- $every = "7d" }}
{{- else if regexMatch "( [*] [^ ]+|@monthly)$" $days }}
{{- $every = "31d" }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name | trunc 45 }}-backup
  labels: {app: {{ $name }}}
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A job that never ends would prevent all later ones.
      activeDeadlineSeconds: 21600
      backoffLimit: 2
      template:
        metadata: {{- include "raftmq.jobMetadata" . | nindent 10 }}
        spec:
          {{- include "raftmq.jobPod" . | nindent 10 }}
          containers:
            - name: backup
              {{- include "raftmq.container" . | nindent 14 }}
              # Verifying a backup loads its state, like a node.
              resources: {{- toYaml .Values.resources | nindent 16 }}
              env: {{- include "raftmq.adminEnv" . | nindent 16 }}
              workingDir: /backups
              command:
                - sh
                - -ec
                - |
                  # With a constant name, the command deletes the partial file of a killed job.
                  raftmq backup {{ $name }}.new --url "$1" --every {{ $backup.every | default $every }}
                  file={{ $name }}-$(date -u +%Y%m%dT%H%M%SZ).backup
                  mv {{ $name }}.new "$file"
                  ln -sf "$file" {{ $name }}-latest.backup || echo "This volume cannot link to the latest backup."
                  sync .
                  ls -r {{ $name }}-????????T??????Z.backup | tail -n +{{ add1 ($backup.keep | default 7) }} | xargs -r rm
                  ls {{ $name }}-????????T??????Z.backup
                - backup
                - {{ join "," $urls | quote }}
              volumeMounts:
                - {name: admin, mountPath: /etc/raftmq, readOnly: true}
                - {name: backups, mountPath: /backups}
                - {name: tmp, mountPath: /tmp}
          volumes:
            {{- include "raftmq.adminVolume" . | nindent 12 }}
            - name: backups
              persistentVolumeClaim:
                claimName: {{ required "backup.claim must name the claim that receives the backups" $backup.claim | quote }}
            - name: tmp
              emptyDir: {}
{{- else if $backup.claim }}
{{- fail "backup.claim needs backup.schedule, such as \"0 4 * * *\". To stop the backups, clear both" }}
{{- end }}
