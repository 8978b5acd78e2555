# SPIFFE trust domain of the cluster's identities.
trustDomain: spike.ist

image:
  # Images are REGISTRY/nexus, REGISTRY/keeper and REGISTRY/spikectl.
  registry: ghcr.io/spike-ha
  # Empty: the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

nexus:
  # Peers of the cluster. More join by themselves. Before you lower it, remove the last ones with "spikectl cluster remove".
  replicas: 3
  storage: 10Gi
  # Empty: the default class of the cluster.
  storageClass: ""
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    # Four times the state limit, which is 1 GiB unless env has SPIKE_NEXUS_STATE_LIMIT.
    limits: {memory: 4Gi}
  # Serves Vault's API at port 8200 of the Service: see docs/vault.md.
  vaultAPI: false
  # More settings, as environment variables: see "nexus --help".
  env: {}

keeper:
  # Keepers hold one share of the root key each, in memory only. More than half of them open it.
  replicas: 3
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 128Mi}
  env: {}

# Where snapshots and the committed log go: s3://BUCKET/PREFIX?endpoint=…. Without it, the loss of all volumes is the
# loss of all secrets.
archive:
  # One address, or a list of them to keep everything in several stores.
  url: ""
  # How many of several stores must have what is archived. 0 means a majority.
  quorum: 0
  # Name of a Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  credentialsSecret: ""
  # Name of a Secret with a key "profiles", if the stores have different credentials. Its value has the form of
  # ~/.aws/credentials. Add credentials=/archive/profiles&profile=NAME to each address.
  profilesSecret: ""

spire:
  # Register the pods through SPIRE's controller manager. Without it, register them with "spikectl spire entries".
  clusterSPIFFEIDs: true
  className: ""

networkPolicy:
  enabled: true
  # Peers of a NetworkPolicy that may use the API. Empty: everything in the Kubernetes cluster.
  clients: []

monitoring:
  # These need the Prometheus operator.
  serviceMonitor: false
  alerts: false
  # A ConfigMap with the dashboard, for Grafana's sidecar.
  dashboard: false

nodeSelector: {}
tolerations: []
