{{- if gt (int .Values.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "stria.name" . }}
  labels: {{- include "stria.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "stria.selector" . | nindent 6 }}
{{- if .Values.networkPolicy }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "stria.name" . }}
  labels: {{- include "stria.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "stria.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{ port: 9000 }, { port: 8080 }]
    - ports: [{ port: 7000 }]
      from:
        - podSelector:
            matchLabels: {{- include "stria.selector" . | nindent 14 }}
{{- end }}
{{- end }}
