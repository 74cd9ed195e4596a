apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ include "millrace.labels" $ }}
spec:
  clusterIP: None
  # A node is ready only after its peers have reached it.
  publishNotReadyAddresses: true
  selector: {{ include "millrace.labels" . }}
  ports:
    {{- include "millrace.clientPorts" . | nindent 4 }}
    - {name: https, port: 8070, protocol: TCP}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ include "millrace.labels" $ }}
spec:
  selector: {{ include "millrace.labels" . }}
  ports:
    {{- include "millrace.clientPorts" . | nindent 4 }}
