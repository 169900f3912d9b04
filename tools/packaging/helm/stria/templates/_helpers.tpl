{{/* The name leaves room for the suffixes of pods and of their revision labels. */}}
{{- define "stria.name" -}}
{{- contains "stria" .Release.Name | ternary .Release.Name (print .Release.Name "-stria") | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "stria.secret" -}}
{{- .Values.existingSecret | default (include "stria.name" .) -}}
{{- end }}

{{- define "stria.selector" -}}
app.kubernetes.io/name: stria
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "stria.labels" -}}
{{ include "stria.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}
