{{- if .Values.tls.certManager }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ .Release.Name }}-self-signed
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ include "millrace.labels" $ }}
spec:
  selfSigned: {}
{{- /* With two CAs, no client certificate can act as a node. */}}
{{- range list "nodes" "clients" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $.Release.Name }}-ca-{{ . }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ include "millrace.labels" $ }}
spec:
  secretName: {{ $.Release.Name }}-ca-{{ . }}
  issuerRef: {name: {{ $.Release.Name }}-self-signed}
  isCA: true
  commonName: {{ $.Release.Name }} {{ . }} CA
  duration: 87600h
  # A new key would invalidate all certificates at once.
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $.Release.Name }}-{{ . }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ include "millrace.labels" $ }}
spec:
  ca: {secretName: {{ $.Release.Name }}-ca-{{ . }}}
{{- end }}
---
# One for all nodes, because the pods of a StatefulSet mount the same Secrets.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .Release.Name }}-nodes
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ include "millrace.labels" $ }}
spec:
  secretName: {{ .Release.Name }}-nodes
  issuerRef: {name: {{ .Release.Name }}-nodes}
  commonName: {{ .Release.Name }} node
  # With the default of 90 days, the renewal would coincide with the nodes' expiry warning.
  duration: 8760h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - {{ .Release.Name }}.{{ .Release.Namespace }}.svc
    - {{ .Release.Name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
    {{- range until (int .Values.replicas) }}
    - {{ $.Release.Name }}-{{ add1 . }}.{{ include "millrace.domain" $ }}
    - node-{{ add1 . }}.millrace.invalid
    {{- end }}
    {{- range .Values.tls.extraNames }}
    - {{ quote . }}
    {{- end }}
{{- range .Values.tls.clients }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $.Release.Name }}-client-{{ . }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ include "millrace.labels" $ }}
spec:
  secretName: {{ $.Release.Name }}-client-{{ . }}
  issuerRef: {name: {{ $.Release.Name }}-clients}
  commonName: {{ quote . }}
  duration: 8760h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  usages: [digital signature, client auth]
{{- end }}
{{- end }}
