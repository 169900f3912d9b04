apiVersion: v1
kind: Service
metadata:
  name: {{ include "stria.name" . }}
  labels: {{- include "stria.labels" . | nindent 4 }}
  annotations: {{- toYaml .Values.service.annotations | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "stria.selector" . | nindent 4 }}
  ports:
    - { name: s3, port: 9000, targetPort: s3 }
---
# The hosts find each other through this name before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "stria.name" . }}-nodes
  labels: {{- include "stria.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "stria.selector" . | nindent 4 }}
  ports:
    - { name: admin, port: 8080, targetPort: admin }
    - { name: node, port: 7000, targetPort: node }
