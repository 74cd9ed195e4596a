apiVersion: v2
name: millrace
description: A distributed, transactional write-ahead log
version: 0.5.0-dev
# For a StatefulSet's first ordinal and the pod-index label.
kubeVersion: ">=1.28.0-0"
