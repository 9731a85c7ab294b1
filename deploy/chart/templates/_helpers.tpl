{{- /* New values need a default here too: `helm upgrade --reuse-values` ignores values.yaml. */ -}}

{{- /* 90% of storage.size in bytes. The rest is for the file system and the journal. */ -}}
{{- define "raftmq.storeBytes" -}}
{{- $size := .Values.storage.size -}}
{{- $unit := regexFind "[A-Za-z]+$" $size -}}
{{- $base := ternary 1024 1000 (hasSuffix "i" $unit) -}}
{{- $power := get (dict "K" 1 "M" 2 "G" 3 "T" 4 "P" 5 "E" 6) (upper (substr 0 1 $unit)) -}}
{{- $bytes := mulf (trimSuffix $unit $size) 0.9 -}}
{{- range until $power }}{{ $bytes = mulf $bytes $base }}{{ end -}}
{{- int64 $bytes -}}
{{- end -}}

{{- /* A setting as a string. Helm reads numbers as floats and would print 1000000 as 1e+06. */ -}}
{{- define "raftmq.settingValue" -}}
{{- if and (kindIs "float64" .) (eq (toString (floor .)) (toString .)) -}}
{{- int64 . -}}
{{- else -}}
{{- . -}}
{{- end -}}
{{- end -}}

{{- define "raftmq.nodeList" -}}
{{- $name := .Release.Name -}}
{{- $nodes := list -}}
{{- range until (int .Values.nodes) -}}
{{- $nodes = append $nodes (printf "%s-%d:%s-%d.%s-nodes:7651" $name . $name . $name) -}}
{{- end -}}
{{- (.Values.settings | default dict).RAFTMQ_CLUSTER_NODES | default (join "," $nodes) -}}
{{- end -}}

{{- /* A node's environment without the node list. `settings` replaces the chart's own values. */ -}}
{{- define "raftmq.env" -}}
{{- $env := dict
  "RAFTMQ_LOG_FORMAT" "json"
  "RAFTMQ_STORE_BYTES_MAX" (include "raftmq.storeBytes" .)
  "RAFTMQ_REQUIRE_SECURITY" "1"
  "RAFTMQ_TLS_CERT" "/etc/raftmq/tls.crt"
  "RAFTMQ_TLS_KEY" "/etc/raftmq/tls.key"
  "RAFTMQ_TLS_CA" "/etc/raftmq/ca.crt"
  "RAFTMQ_CLUSTER_SECRET_FILE" "/etc/raftmq/cluster.secret"
  "RAFTMQ_ADMIN_PASSWORD_FILE" "/etc/raftmq/admin.password"
-}}
{{- $settings := omit (.Values.settings | default dict) "RAFTMQ_CLUSTER_NODES" -}}
{{- range $setting, $port := dict "RAFTMQ_PORT" "7650" "RAFTMQ_PEER_PORT" "7651" "RAFTMQ_HTTP_PORT" "7652" -}}
{{- if and (hasKey $settings $setting) (ne (toString (get $settings $setting)) $port) -}}
{{- fail (printf "settings.%s must be %s, because the chart's services and probes use that port" $setting $port) -}}
{{- end -}}
{{- end -}}
{{- if not (hasKey $settings "RAFTMQ_NODE_ID") }}
- name: RAFTMQ_NODE_ID
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
{{- else if gt (int .Values.nodes) 1 -}}
{{- fail "settings.RAFTMQ_NODE_ID would give all nodes the same id: remove it" -}}
{{- end }}
{{- range $setting, $value := $env }}
{{- if not (hasKey $settings $setting) }}
- {name: {{ $setting }}, value: {{ quote $value }}}
{{- end }}
{{- end }}
{{- range $setting, $value := $settings }}
- {name: {{ $setting }}, value: {{ include "raftmq.settingValue" $value | quote }}}
{{- end }}
{{- end -}}

{{- /* The value `affinity`, plus the rule that keeps the nodes on different machines. */ -}}
{{- define "raftmq.affinity" -}}
{{- $affinity := deepCopy (.Values.affinity | default dict) -}}
{{- $rules := $affinity.podAntiAffinity | default dict -}}
{{- $selector := dict "matchLabels" (dict "app" .Release.Name) -}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector -}}
{{- $mode := .Values.antiAffinity | default "required" -}}
{{- if eq $mode "preferred" -}}
{{- $term = dict "weight" 100 "podAffinityTerm" $term -}}
{{- end -}}
{{- $key := printf "%sDuringSchedulingIgnoredDuringExecution" $mode -}}
{{- $_ := set $rules $key (append (get $rules $key | default list) $term) -}}
{{- toYaml (set $affinity "podAntiAffinity" $rules) -}}
{{- end -}}

{{- /* The fields that all of the chart's pods share. */ -}}
{{- define "raftmq.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  fsGroup: 10001
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- /* With the label `app`, the services would select a job's pod. */ -}}
{{- define "raftmq.jobMetadata" -}}
labels: {raftmq-job: {{ .Release.Name }}}
{{- with .Values.podAnnotations }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- /* A job's pod is never restarted, so that its log can be inspected after a failure. */ -}}
{{- define "raftmq.jobPod" -}}
{{ include "raftmq.pod" . }}
restartPolicy: Never
{{- with (.Values.affinity | default dict).nodeAffinity }}
affinity:
  nodeAffinity: {{- toYaml . | nindent 4 }}
{{- end }}
{{- end -}}

{{- define "raftmq.container" -}}
image: {{ .Values.image }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{- /* A namespace with a quota rejects pods that state no resources. */ -}}
{{- define "raftmq.hookResources" -}}
requests: {cpu: 100m, memory: 128Mi}
limits: {cpu: "1", memory: 512Mi}
{{- end -}}

{{- /* The environment and the volume with which a job logs in as admin. */ -}}
{{- define "raftmq.adminEnv" -}}
- {name: RAFTMQ_URL, value: "raftmqs://{{ .Release.Name }}"}
- {name: RAFTMQ_CA, value: /etc/raftmq/ca.crt}
- {name: RAFTMQ_USER, value: admin}
- {name: RAFTMQ_PASSWORD_FILE, value: /etc/raftmq/admin.password}
{{- end -}}

{{- define "raftmq.adminVolume" -}}
- name: admin
  secret:
    secretName: {{ .Values.secret | default .Release.Name }}
    defaultMode: 0440
    items:
      - {key: ca.crt, path: ca.crt}
      - {key: admin.password, path: admin.password}
{{- end -}}
