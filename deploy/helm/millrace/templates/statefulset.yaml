apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ include "millrace.labels" $ }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ .Values.replicas }}
  # A pod's ordinal is its node id.
  ordinals: {start: 1}
  # The first epoch needs all nodes. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "millrace.labels" . }}
  template:
    metadata:
      labels: {{ include "millrace.labels" . }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      # A shutdown takes up to 10 s, plus 5 s for API calls and 10 s for the archive.
      terminationGracePeriodSeconds: 40
      enableServiceLinks: false
      automountServiceAccountToken: false
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7070
        runAsGroup: 7070
        fsGroup: 7070
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {{ toJson .Values.seccompProfile }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ .Values.failureDomain }}
              labelSelector:
                matchLabels: {{ include "millrace.labels" . }}
        # Anti-affinity does not restrict hosts that lack the label.
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: {{ .Values.failureDomain }}, operator: Exists}]
      containers:
        - name: millrace
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag }}"
          command: [millrace]
          args:
            {{- include "millrace.args" . | nindent 12 }}
          env:
            - name: NODE_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - name: MEMORY_BYTES
              valueFrom: {resourceFieldRef: {resource: limits.memory}}
            {{- if .Values.archive.credentialsSecret }}
            - {name: AWS_SHARED_CREDENTIALS_FILE, value: /etc/millrace/s3-credentials}
            {{- end }}
          ports:
            {{- include "millrace.clientPorts" . | replace "port:" "containerPort:" | nindent 12 }}
            - {name: https, containerPort: 8070, protocol: TCP}
          # Not /readyz: a restart does not help a node that waits for its peers.
          startupProbe:
            httpGet: {scheme: HTTPS, port: https, path: /livez}
            timeoutSeconds: 3
            periodSeconds: 3
            failureThreshold: 600
          livenessProbe:
            httpGet: {scheme: HTTPS, port: https, path: /livez}
            timeoutSeconds: 3
            periodSeconds: 10
            failureThreshold: 6
          # All nodes fail this briefly during a failover.
          readinessProbe:
            httpGet: {scheme: HTTPS, port: https, path: /readyz}
            # Outlasts the usual DNS cache, so that clients know the new address before the next pod stops.
            initialDelaySeconds: 30
            timeoutSeconds: 3
            periodSeconds: 3
            failureThreshold: 3
          resources:
            requests: {cpu: {{ quote .Values.cpu }}, memory: {{ .Values.memory }}}
            limits: {memory: {{ .Values.memory }}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: data, mountPath: /var/lib/millrace}
            # The kubelet would not update a subPath.
            - {name: files, mountPath: /etc/millrace, readOnly: true}
            # For the API's table readers.
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: files
          projected:
            defaultMode: 288  # 0440
            sources:
              {{- include "millrace.files" . | nindent 14 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
