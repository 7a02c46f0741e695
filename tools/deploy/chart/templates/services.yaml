# The name with which the nodes find each other. No pod is ready before they have.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{- include "clustrio.nodes" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "clustrio.nodes" . | nindent 4 }}
  ports:
    - {name: redis, port: 6379}
    - {name: bus, port: 16379}
    - {name: http, port: 8080}
---
# For clients, which learn the addresses of the nodes from the one that answers.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "clustrio.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "clustrio.nodes" . | nindent 4 }}
  ports:
    - {name: redis, port: 6379}
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "clustrio.labels" . | fromYaml | merge (dict) .Values.serviceMonitor.labels | toJson }}
spec:
  selector:
    matchLabels: {{- include "clustrio.nodes" . | nindent 6 }}
  endpoints:
    - port: http
      basicAuth:
        username: {name: {{ .Release.Name }}-metrics, key: username}
        password: {name: {{ include "clustrio.secret" . | quote }}, key: password}
---
# A ServiceMonitor takes even the name of the user from a Secret.
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}-metrics
  labels: {{- include "clustrio.labels" . | nindent 4 }}
data:
  username: {{ b64enc "default" }}
{{- end }}
