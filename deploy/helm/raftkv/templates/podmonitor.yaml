{{- if and .Values.serviceMonitor.enabled .Values.serviceMonitor.proxyNamespaces }}
{{- $cluster := print (include "raftkv.name" .) "." .Release.Namespace }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "raftkv.name" . }}-proxy
  labels: {{ include "raftkv.labels" (list . "raftkv" .Values.serviceMonitor.labels) }}
spec:
  namespaceSelector:
    matchNames: {{ toJson .Values.serviceMonitor.proxyNamespaces }}
  # The labels and the port's name are those of deploy/sidecar.yaml.
  selector:
    matchLabels:
      raftkv/release: {{ quote .Release.Name }}
      raftkv/namespace: {{ quote .Release.Namespace }}
  podMetricsEndpoints:
    - port: proxy-http
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        # A pod that is still starting must not raise RaftkvProxyDown.
        - {action: keep, sourceLabels: [__meta_kubernetes_pod_phase], regex: Running}
        - {targetLabel: job, replacement: raftkv-proxy}
        - {targetLabel: cluster, replacement: {{ $cluster }}}
{{- end }}
