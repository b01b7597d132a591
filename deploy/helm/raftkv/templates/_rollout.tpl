{{/*
The pace of a rollout. A replaced pod has a new address, and a DNS cache can hold its old one for
30 s. If the next node stops sooner, two new pods may each know only the other's old address, and
have no quorum. So a node stops at least this many milliseconds after the previous pod became ready.

That time is the controller's wait, minReadySeconds, plus the drain, during which the node still votes.
*/}}
{{- define "raftkv.pauseMs" -}}
35000
{{- end }}

{{- define "raftkv.minReadySeconds" -}}
{{ kindIs "invalid" .Values.minReadySeconds | ternary (div (include "raftkv.pauseMs" .) 1000) .Values.minReadySeconds | int }}
{{- end }}

{{/*
The part of the pause that is left to the drain. Before Kubernetes 1.34, a Parallel StatefulSet
ignores minReadySeconds. Without a cluster to read, Helm only assumes a version. Looking for the
release's own service first spares an upgrade the permission to list services.
*/}}
{{- define "raftkv.neededDrainMs" -}}
{{- $waitMs := 0 }}
{{- if semverCompare ">=1.34.0-0" .Capabilities.KubeVersion.Version }}
{{- if or (lookup "v1" "Service" .Release.Namespace (print (include "raftkv.name" .) "-headless")) (include "raftkv.isConnected" .) }}
{{- $waitMs = include "raftkv.minReadySeconds" . | mul 1000 }}
{{- end }}
{{- end }}
{{- sub (include "raftkv.pauseMs" .) $waitMs }}
{{- end }}

{{/*
settings.client.drain_ms as text, with `auto` resolved. `helm upgrade --reuse-values` keeps the
defaults of an older chart, which have no valuesVersion, and a drain of 5000 in place of `auto`.
*/}}
{{- define "raftkv.drain" -}}
{{- $drain := dig "client" "drain_ms" 0 .Values.settings | default 0 | include "raftkv.text" }}
{{- if or (eq $drain "auto") (and (eq $drain "5000") (not .Values.valuesVersion)) }}
{{- include "raftkv.neededDrainMs" . | max 5000 }}
{{- else }}
{{- $drain }}
{{- end }}
{{- end }}
