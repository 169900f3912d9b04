{{- with .Values.setup }}
# A Secret, because declarations may contain secrets.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "stria.name" $ }}-setup
  labels: {{- include "stria.labels" $ | nindent 4 }}
data:
  stria.toml: {{ toToml . | b64enc | quote }}
{{- end }}
