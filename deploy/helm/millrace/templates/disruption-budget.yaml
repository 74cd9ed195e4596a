apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ include "millrace.labels" $ }}
spec:
  # Commits need two of a stream's three replicas, however many nodes there are.
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "millrace.labels" . }}
