{{- if not .Values.existingSecret }}
{{- $kept := (lookup "v1" "Secret" .Release.Namespace (include "stria.name" .)).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "stria.name" . }}
  labels: {{- include "stria.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, and a cluster cannot start without its secret.
    helm.sh/resource-policy: keep
data:
  root-access-key: {{ get $kept "root-access-key" | default (randAlphaNum 20 | upper | b64enc) | quote }}
  root-secret-key: {{ get $kept "root-secret-key" | default (randAlphaNum 40 | b64enc) | quote }}
  cluster-secret: {{ get $kept "cluster-secret" | default (randBytes 32 | sha256sum | b64enc) | quote }}
  metrics-token: {{ get $kept "metrics-token" | default (randAlphaNum 32 | b64enc) | quote }}
{{- end }}
