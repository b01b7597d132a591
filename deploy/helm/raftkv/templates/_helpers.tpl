{{/* A CronJob's name has at most 52 characters, including "-backup". */}}
{{- define "raftkv.name" -}}
{{ contains "raftkv" .Release.Name | ternary .Release.Name (print .Release.Name "-raftkv") | trunc 45 | trimSuffix "-" }}
{{- end }}

{{- define "raftkv.domain" -}}
{{ include "raftkv.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "raftkv.serviceHost" -}}
{{ include "raftkv.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "raftkv.labels" -}}
app.kubernetes.io/name: raftkv
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The remaining templates are shared by the server and the backup pods. */}}
{{- define "raftkv.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{- define "raftkv.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "raftkv.clientEnv" -}}
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
{{- if .Values.auth.existingSecret }}
- {name: RAFTKV_PASSWORD_FILE, value: /etc/raftkv/auth/password}
{{- end }}
{{- if .Values.tls.existingSecret }}
- {name: RAFTKV_CACERT, value: /etc/raftkv/tls/ca.crt}
{{- end }}
{{- if .Values.tls.requireClientCertificates }}
- {name: RAFTKV_CERT, value: /etc/raftkv/tls/tls.crt}
- {name: RAFTKV_KEY, value: /etc/raftkv/tls/tls.key}
{{- end }}
{{- end }}

{{- define "raftkv.secretMounts" -}}
{{- range $name, $section := pick .Values "auth" "tls" }}
{{- if $section.existingSecret }}
- {name: {{ $name }}, mountPath: /etc/raftkv/{{ $name }}, readOnly: true}
{{- end }}
{{- end }}
{{- end }}

{{- define "raftkv.secretVolumes" -}}
{{- range $name, $section := pick .Values "auth" "tls" }}
{{- with $section.existingSecret }}
- {name: {{ $name }}, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
{{- end }}
{{- end }}
{{- end }}
