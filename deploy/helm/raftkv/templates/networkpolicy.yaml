{{- $policy := .Values.networkPolicy | default dict }}
{{- if $policy.enabled }}
{{- /* The pods of a parent chart have the same instance label, so this also lists the names. */}}
{{- $names := dict "key" "app.kubernetes.io/name" "operator" "In" "values" (list "raftkv" "raftkv-backup" "raftkv-snapshot" "raftkv-restore") }}
{{- $ownPods := dict "matchLabels" (dict "app.kubernetes.io/instance" .Release.Name) "matchExpressions" (list $names) }}
{{- $nodes := dict "matchLabels" (include "raftkv.selector" . | fromYaml) }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "raftkv.name" . }}
  labels: {{ include "raftkv.labels" (list . "raftkv") }}
spec:
  podSelector: {{ toJson $ownPods }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7201}]
      from: {{ prepend ($policy.peers | default list) (dict "podSelector" $nodes) | toJson }}
    - ports: [{port: 7101}, {port: 7301}]
      from: {{ prepend ($policy.clients | default list) (dict "podSelector" $ownPods) | toJson }}
{{- end }}
