{{- define "millrace.labels" -}}
{app.kubernetes.io/name: millrace, app.kubernetes.io/instance: {{ quote .Release.Name }}}
{{- end }}

{{/* A pod's DNS name is its name in this domain. */}}
{{- define "millrace.domain" -}}
{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "millrace.clientPorts" -}}
- {name: native-udp, port: 7070, protocol: UDP}
- {name: native-tcp, port: 7070, protocol: TCP}
{{- if .Values.api.enabled }}
- {name: api, port: 7080, protocol: TCP}
{{- end }}
{{- if .Values.kafka.enabled }}
- {name: kafka, port: 9092, protocol: TCP}
{{- end }}
{{- end }}

{{/*
The nodes have no labels, because their zones are unknown until they are scheduled. So each counts as a
failure domain of its own, and the pods' anti-affinity makes that true.
*/}}
{{- define "millrace.clusterFile" -}}
{{- $ids := untilStep 1 (int (add1 .Values.replicas)) 1 -}}
cluster = {{ .Values.clusterName | default (print .Release.Namespace "." .Release.Name) | quote }}
register = {{ quote .Values.register.url }}
leaders = {{ toJson $ids }}
log_servers = {{ toJson $ids }}
replication = 3
min_replicas = 2
ca = "tls/ca.pem"
{{- range $ids }}

[[nodes]]
id = {{ . }}
address = "{{ $.Release.Name }}-{{ . }}.{{ include "millrace.domain" $ }}:7070"
tls_name = "node-{{ . }}.millrace.invalid"
{{- end }}
{{- end }}

{{/*
The sources of /etc/millrace. Each Secret lists its items, so a CA key in it never reaches a pod.
*/}}
{{- define "millrace.files" -}}
- configMap: {name: {{ .Release.Name }}-cluster}
- configMap: {name: {{ .Release.Name }}-policy}
{{- if .Values.tls.certManager }}
- secret:
    name: {{ .Release.Name }}-nodes
    items:
      - {key: ca.crt, path: tls/ca.pem}
      - {key: tls.crt, path: tls/node.pem}
      - {key: tls.key, path: tls/node.key}
- secret: {name: {{ .Release.Name }}-ca-clients, items: [{key: tls.crt, path: tls/client-ca.pem}]}
{{- else }}
- secret:
    name: {{ quote .Values.tls.secret }}
    items:
      - {key: ca.pem, path: tls/ca.pem}
      - {key: client-ca.pem, path: tls/client-ca.pem}
      {{- range until (int .Values.replicas) }}
      - {key: node-{{ add1 . }}.pem, path: tls/node-{{ add1 . }}.pem}
      - {key: node-{{ add1 . }}.key, path: tls/node-{{ add1 . }}.key}
      {{- end }}
{{- end }}
{{- with .Values.register.passwordSecret }}
- secret: {name: {{ quote . }}, items: [{key: password, path: register/password}]}
{{- end }}
{{- with .Values.register.caSecret }}
- secret: {name: {{ quote . }}, items: [{key: ca.crt, path: register/ca.pem}]}
{{- end }}
{{- with .Values.register.clientSecret }}
- secret:
    name: {{ quote . }}
    items: [{key: tls.crt, path: register/client.pem}, {key: tls.key, path: register/client.key}]
{{- end }}
{{- with .Values.kafka.usersSecret }}
- secret: {name: {{ quote . }}, items: [{key: users, path: users}]}
{{- end }}
{{- with .Values.archive.credentialsSecret }}
- secret: {name: {{ quote . }}, items: [{key: credentials, path: s3-credentials}]}
{{- end }}
{{- end }}

{{/* Options are arguments and not a file, so that a change restarts the pods. */}}
{{- define "millrace.args" -}}
{{- $certificate := ternary "node" "node-$(NODE_ID)" .Values.tls.certManager -}}
- serve
- --cluster=/etc/millrace/cluster.toml
- --node=$(NODE_ID)
- --dir=/var/lib/millrace/data
- --memory-bytes=$(MEMORY_BYTES)
- --listen=[::]:7070
- --http=[::]:8070
- --http-tls
- --tls-cert=/etc/millrace/tls/{{ $certificate }}.pem
- --tls-key=/etc/millrace/tls/{{ $certificate }}.key
- --tls-client-ca=/etc/millrace/tls/client-ca.pem
- --policy=/etc/millrace/policy.toml
{{- if .Values.register.passwordSecret }}
- --register-password-file=/etc/millrace/register/password
{{- end }}
{{- if .Values.register.caSecret }}
- --register-tls-ca=/etc/millrace/register/ca.pem
{{- end }}
{{- if .Values.register.clientSecret }}
- --register-tls-cert=/etc/millrace/register/client.pem
- --register-tls-key=/etc/millrace/register/client.key
{{- end }}
{{- if .Values.api.enabled }}
- --api=[::]:7080
- --api-tls
{{- end }}
{{- if .Values.kafka.enabled }}
- --kafka=[::]:9092
- --kafka-advertise={{ .Release.Name }}-$(NODE_ID).{{ include "millrace.domain" . }}:9092
- --kafka-tls
{{- end }}
{{- if .Values.kafka.usersSecret }}
- --kafka-users=/etc/millrace/users
- --kafka-auth=either
{{- end }}
{{- with .Values.archive.location }}
- {{ print "--archive=" . | quote }}
{{- end }}
{{- with .Values.archive.endpoint }}
- --s3-endpoint={{ . }}
{{- end }}
{{- with .Values.archive.region }}
- --s3-region={{ . }}
{{- end }}
{{- range .Values.extraArgs }}
- {{ quote . }}
{{- end }}
{{- end }}
