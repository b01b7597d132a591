{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "raftkv.name" . }}
  labels: {{ include "raftkv.labels" (list . "raftkv" .Values.serviceMonitor.labels) }}
spec:
  # The alerts expect job="raftkv", and the Grafana dashboard a `cluster` label.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "raftkv.selector" . | nindent 6 }}
      app.kubernetes.io/component: headless
  endpoints:
    - port: http
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        - {targetLabel: cluster, replacement: {{ include "raftkv.name" . }}.{{ .Release.Namespace }}}
      {{- with include "raftkv.authSecret" . }}
      authorization:
        credentials: {name: {{ quote . }}, key: {{ include "raftkv.passwordKey" $ | quote }}}
      {{- end }}
      {{- with and (ne (include "raftkv.tlsMode" (list . "http")) "off") (include "raftkv.tlsSecret" .) }}
      scheme: https
      tlsConfig:
        serverName: {{ include "raftkv.serviceHost" $ }}
        ca: {secret: {name: {{ quote . }}, key: ca.crt}}
        {{- if $.Values.tls.requireClientCertificates }}
        cert: {secret: {name: {{ quote . }}, key: tls.crt}}
        keySecret: {name: {{ quote . }}, key: tls.key}
        {{- end }}
      {{- end }}
{{- end }}
