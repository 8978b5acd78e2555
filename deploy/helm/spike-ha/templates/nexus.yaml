{{- $name := printf "%s-nexus" .Release.Name }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "labels" (list . "nexus") | nindent 4 }}
automountServiceAccountToken: false
---
# Each peer by its name, also before it is ready: peers find one another through it.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "labels" (list . "nexus") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "labels" (list . "nexus") | nindent 4 }}
  ports:
  - {name: api, port: 8553, targetPort: api}
  - {name: peer, port: 8555, targetPort: peer}
  - {name: metrics, port: 8556, targetPort: metrics}
---
# For applications that know one address. TLS passes through to the peer.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "labels" (list . "nexus") | nindent 4 }}
spec:
  selector: {{- include "labels" (list . "nexus") | nindent 4 }}
  ports:
  - {name: api, port: 8553, targetPort: api}
  {{- if .Values.nexus.vaultAPI }}
  - {name: vault, port: 8200, targetPort: vault}
  {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "labels" (list . "nexus") | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.nexus.replicas }}
  podManagementPolicy: Parallel # peers form a cluster only together
  selector:
    matchLabels: {{- include "labels" (list . "nexus") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "labels" (list . "nexus") | nindent 8 }}
    spec:
      {{- include "pod" (list . "nexus") | nindent 6 }}
      {{- with .Values.archive.profilesSecret }}
      - name: archive
        secret: {secretName: {{ . }}, defaultMode: 0440}
      {{- end }}
      terminationGracePeriodSeconds: 45
      containers:
      - name: nexus
        {{- include "container" (list . "nexus") | nindent 8 }}
        env:
        - {name: SPIKE_NEXUS_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: SPIKE_NEXUS_ADVERTISE, value: "$(SPIKE_NEXUS_ID).{{ $name }}:8555"}
        - {name: SPIKE_DATA_DIR, value: /data}
        - {name: SPIKE_NEXUS_METRICS_LISTEN, value: ":8556"}
        - {name: SPIKE_NEXUS_PEERS, value: {{ include "peers" . | quote }}}
        - {name: SPIKE_NEXUS_AUTO_JOIN, value: "{{ $name }}-*"}
        - {name: SPIKE_KEEPERS, value: {{ include "keepers" . | quote }}}
        {{- if .Values.nexus.vaultAPI }}
        - {name: SPIKE_NEXUS_VAULT_LISTEN, value: ":8200"}
        {{- end }}
        {{- include "commonEnv" . | nindent 8 }}
        {{- with .Values.archive }}
        {{- if .url }}
        - {name: SPIKE_NEXUS_ARCHIVE, value: {{ kindIs "string" .url | ternary .url (join "," .url) | quote }}}
        - {name: SPIKE_NEXUS_ARCHIVE_QUORUM, value: {{ .quorum | quote }}}
        {{- end }}
        {{- end }}
        {{- range $key, $value := .Values.nexus.env }}
        - {name: {{ $key }}, value: {{ $value | quote }}}
        {{- end }}
        {{- with .Values.archive.credentialsSecret }}
        envFrom:
        - secretRef: {name: {{ . }}}
        {{- end }}
        ports:
        - {name: api, containerPort: 8553}
        {{- if .Values.nexus.vaultAPI }}
        - {name: vault, containerPort: 8200}
        {{- end }}
        - {name: peer, containerPort: 8555}
        - {name: metrics, containerPort: 8556}
        startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 1, failureThreshold: 300}
        livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 10, timeoutSeconds: 5}
        readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 2}
        resources: {{- toYaml .Values.nexus.resources | nindent 10 }}
        volumeMounts:
        - {name: spiffe, mountPath: /spiffe-workload-api, readOnly: true}
        - {name: data, mountPath: /data}
        {{- if .Values.archive.profilesSecret }}
        - {name: archive, mountPath: /archive, readOnly: true}
        {{- end }}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      {{- with .Values.nexus.storageClass }}
      storageClassName: {{ . }}
      {{- end }}
      resources: {requests: {storage: {{ .Values.nexus.storage }}}}
---
# Nodes are drained one after the other, so that a majority of the peers always serves.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "labels" (list . "nexus") | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "labels" (list . "nexus") | nindent 6 }}
