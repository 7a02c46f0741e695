# There is no public image yet: build tools/deploy/Dockerfile, and push it to your registry.
image:
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of the Secrets used to pull the image.
  pullSecrets: []

# The cluster's objects are named after the release, or RELEASE-ALIAS if the chart is a dependency.
# nameOverride gives RELEASE-nameOverride, and fullnameOverride replaces the whole name. Neither can
# be changed after installation.
nameOverride: ""
fullnameOverride: ""

# The number of shards, and of replicas per shard. The cluster needs shards x (replicas + 1) pods.
# You can change both with `helm upgrade` while the cluster keeps serving clients.
# Automatic failover needs replicas, and either three shards or durable=true.
shards: 3
replicas: 1
# Additional pods that hold no data. A spare replaces a pod that is lost. With replicas=1, it also
# provides the extra copy that is required to move replicas out of their primary's zone.
spares: 0
# How long a scale-down waits for data to move off the pods being removed. Pass a longer
# --timeout to helm.
shrinkTimeoutSeconds: 3600

# Enable durable shards, which never lose an acknowledged write. When memory is full, a durable
# cluster rejects writes instead of evicting keys.
durable: false

# Give each pod a persistent volume for its append-only file (AOF). Without persistence, data is
# lost if all pods of a shard stop at the same time.
persistence:
  enabled: true
  # The AOF grows to twice the size of the data before it is rewritten. Leave room for both the
  # old and the new file during a rewrite: at least three times the memory limit.
  size: 2Gi
  storageClass: ""

# Resources for each node pod. maxmemory is derived from the memory limit. The memory request
# defaults to the limit.
resources:
  requests:
    cpu: 250m
  limits:
    memory: 512Mi

# ACL users and their rules. You can add users and change rules without restarting the pods. The
# user `admin` always exists and can run every command. `default` is disabled unless you list it.
users:
  # Can read and write all keys, but can't flush, reconfigure or resize the cluster. It can call
  # functions, but not change them, because they run with the permissions of their callers.
  app: >-
    ~* &* +@all -@admin -@dangerous +info +keys +sort +sort_ro +ft._list +ft.dropindex +ft.tagvals
    -function|load -function|restore -function|delete -function|flush
  metrics: +info
  backup: >-
    +info +psync +replconf +readwrite +client|pause +client|unpause
    +cluster|nodes +cluster|plan +cluster|getslotmigrations +cluster|markbackup

# Name of an existing Secret with the key `cluster-secret`, and a key `NAME-password` for `admin`
# and each of the users above. By default, the chart generates a Secret and preserves it across
# upgrades. Set this if you deploy with `helm template` or a tool that uses it, such as Argo CD,
# because the Secret would be regenerated every time.
existingSecret: ""

# Set existingSecret or issuerRef to encrypt all traffic. TLS can't be turned on or off after
# installation.
tls:
  # Name of a Secret with the keys tls.crt, tls.key and ca.crt. The certificate must allow server
  # and client authentication, for NAME.NAMESPACE.svc and *.NAME-nodes.NAMESPACE.svc.DOMAIN.
  existingSecret: ""
  # A cert-manager issuer that provides ca.crt, such as {name: my-ca, kind: ClusterIssuer}.
  issuerRef: {}
  # Additional names for the certificate from issuerRef, such as that of a load balancer.
  extraDnsNames: []
  # How long your DNS servers and clients cache a pod's address. With TLS, clients reach the pods by
  # name, so a new pod waits this long before it starts its node.
  dnsCacheSeconds: 30
# The DNS domain of the Kubernetes cluster. With TLS, it is part of the names that nodes announce.
clusterDomain: cluster.local

# Additional configuration directives (see cluster.conf.example). Changing them triggers a rolling
# restart.
config:
  cluster-node-timeout: 5000

service:
  type: ClusterIP
  annotations: {}

backup:
  # A cron schedule, such as "0 3 * * *". Leave it empty to only run backups manually.
  schedule: ""
  # s3://BUCKET/PATH, gs://... or az://...
  destination: ""
  keep: 7
  # A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
  existingSecret: ""
  # Alternatively, a ServiceAccount that your cloud provider grants access to the bucket.
  serviceAccountName: ""

restore:
  # The URL of a backup, or a backup.destination to use its newest backup. A new cluster loads it
  # before it accepts clients, using the credentials under `backup`.
  from: ""

# Both require the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}
# The alerts in alerts.yml, for the metrics that the ServiceMonitor collects.
prometheusRule:
  enabled: false
  labels: {}

# Only the nodes can reach the cluster bus. This needs a network plugin that enforces policies.
networkPolicy:
  enabled: true
  # The peers (podSelector, namespaceSelector or ipBlock) that can reach the Redis and HTTP ports.
  # Include Prometheus. If the list is empty, these ports are open to all.
  clients: []
  # Additional ingress rules, for example for the ports of sidecars.
  extraIngress: []

# Python extensions. The nodes only load them at startup, so restart the pods after changing them.
extensions:
  existingConfigMap: ""
  # The keys of the ConfigMap to load, in order, such as [shop.py].
  files: []

# The chart creates a ServiceAccount without permissions, and doesn't mount its token.
serviceAccount:
  annotations: {}
  # Name of an existing ServiceAccount for the nodes to use instead.
  name: ""

# Additions to the node pods, in the format of the Kubernetes API.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
sidecars: []

# Resources for the backup, restore and resize jobs.
jobResources:
  requests:
    cpu: 100m
  limits:
    memory: 256Mi

# Set this to DoNotSchedule to require an even spread across zones. Pods then only run on hosts
# that have a zone label.
zoneSpread: ScheduleAnyway
# Affinity of the node pods. Setting podAntiAffinity replaces the default, which prefers to run
# each pod on a different host.
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
# On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1000
  runAsGroup: 1000
  fsGroup: 1000
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
