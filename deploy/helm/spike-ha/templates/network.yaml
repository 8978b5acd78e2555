{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-nexus
  labels: {{- include "labels" (list . "nexus") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "labels" (list . "nexus") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
  - ports: [{port: api}{{ if .Values.nexus.vaultAPI }}, {port: vault}{{ end }}]
    {{- with .Values.networkPolicy.clients }}
    from: {{ toJson . }}
    {{- end }}
  - ports: [{port: api}, {port: peer}]
    from:
    - podSelector:
        matchLabels: {{- include "labels" (list . "nexus") | nindent 10 }}
  - ports: [{port: api}]
    from:
    - podSelector:
        matchLabels: {{- include "labels" (list . "bootstrap") | nindent 10 }}
  - ports: [{port: metrics}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-keeper
  labels: {{- include "labels" (list . "keeper") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "labels" (list . "keeper") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
  - ports: [{port: keeper}]
    from:
    - podSelector:
        matchLabels: {{- include "labels" (list . "nexus") | nindent 10 }}
  - ports: [{port: metrics}]
{{- end }}
