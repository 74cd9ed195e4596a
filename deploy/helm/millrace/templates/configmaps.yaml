apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-cluster
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ include "millrace.labels" $ }}
# All nodes must start with the same file. This also stops tools that render the chart without lookups.
immutable: true
data:
  cluster.toml: |
    {{- include "millrace.clusterFile" . | nindent 4 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-policy
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ include "millrace.labels" $ }}
data:
  policy.toml: {{ quote .Values.policy }}
