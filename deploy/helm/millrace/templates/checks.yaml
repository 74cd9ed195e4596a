{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" .Release.Name) }}
  {{- fail "the release name must start with a letter, and have at most 52 letters, digits and hyphens" }}
{{- end }}
{{- if ne (empty .Values.tls.secret) .Values.tls.certManager }}
  {{- fail "set exactly one of tls.secret and tls.certManager" }}
{{- end }}
{{- if and .Values.tls.secret .Values.tls.extraNames }}
  {{- fail "tls.extraNames needs tls.certManager; with tls.secret, use `cluster init --extra-name`" }}
{{- end }}
{{- if regexMatch "://[^/@]*:[^/@]*@|[?&]password=" .Values.register.url }}
  {{- fail "register.url goes into a ConfigMap: move its password to register.passwordSecret" }}
{{- end }}
{{- if and .Values.register.clientSecret (not .Values.register.caSecret) }}
  {{- fail "register.clientSecret needs register.caSecret" }}
{{- end }}
{{- if and .Values.kafka.usersSecret (not .Values.kafka.enabled) }}
  {{- fail "kafka.usersSecret needs kafka.enabled" }}
{{- end }}
{{- with .Values.archive }}
  {{- if and (or .endpoint .region .credentialsSecret) (not .location) }}
    {{- fail "the archive's settings need archive.location" }}
  {{- end }}
  {{- if and .location (not (or .credentialsSecret (has "--s3-instance-credentials" $.Values.extraArgs))) }}
    {{- fail "archive.location needs archive.credentialsSecret, or --s3-instance-credentials in extraArgs" }}
  {{- end }}
{{- end }}
{{- with lookup "v1" "ConfigMap" .Release.Namespace (print .Release.Name "-cluster") }}
  {{- if ne (get .data "cluster.toml" | trim) (include "millrace.clusterFile" $) }}
    {{- fail "an upgrade cannot change replicas, clusterName, clusterDomain or register.url" }}
  {{- end }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
  {{- $ready := int (dig "status" "readyReplicas" 0 .) }}
  {{- if and (lt $ready (int .spec.replicas)) (not $.Values.upgradeUnready) }}
    {{- fail "a pod is not ready, so restarting another can stop commits; upgradeUnready=true overrides" }}
  {{- end }}
{{- end }}
