# See docs/src/kubernetes.md.

# Required: an image built from deploy/Containerfile.
image:
  repository: ""
  tag: ""
  pullSecrets: []

# These three and register.url make up the cluster file, which an upgrade cannot change.
replicas: 3
# Names the register's row or key. Default: NAMESPACE.RELEASE.
clusterName: ""
clusterDomain: cluster.local

register:
  # Required: postgres://USER@HOST/DATABASE or etcd://USER@HOST:PORT/PREFIX, without a password.
  url: ""
  # A Secret with the key `password`.
  passwordSecret: ""
  # A Secret with `ca.crt`. Turns on verified TLS.
  caSecret: ""
  # A Secret with `tls.crt` and `tls.key`.
  clientSecret: ""

# Set either `secret` or `certManager`.
tls:
  # A Secret with files from `cluster init`: ca.pem, client-ca.pem, and each node-ID.pem and node-ID.key.
  secret: ""
  certManager: false
  # With certManager: further DNS names in the nodes' certificate.
  extraNames: []
  # With certManager: principals that get a Secret RELEASE-client-NAME.
  clients: [admin]

policy: |
  [principals.admin]
  cluster_admin = true

kafka:
  enabled: false
  # A Secret with the key `users`, from `millrace kafka user add`.
  usersSecret: ""

api:
  enabled: false

archive:
  # s3://BUCKET/PREFIX
  location: ""
  endpoint: ""
  region: ""
  # A Secret with the key `credentials`, in the format of ~/.aws/credentials.
  credentialsSecret: ""

storage:
  size: 100Gi
  className: ""

# Request and limit. The node sizes its caches by it.
memory: 4Gi
# A request only, because throttling stalls commits.
cpu: 2

# A label of the hosts. No two pods share a value of it.
failureDomain: topology.kubernetes.io/zone
nodeSelector: {}
tolerations: []
podAnnotations: {}
serviceAccountName: ""
# The default profile usually blocks io_uring, and the node then uses plain system calls.
seccompProfile:
  type: RuntimeDefault

# Further options of `millrace serve`, such as --disk-budget=80GB.
extraArgs: []

# Allows an upgrade while a pod is not ready, for example to correct the setting that broke it.
upgradeUnready: false
