{{/*
The claims are named after the StatefulSet, so a new name would start an empty cluster. The headless
service shows the old name, because a restore deletes the StatefulSet. Under `helm template`, every
lookup is empty.
*/}}
{{- define "raftkv.checkName" -}}
{{- $name := include "raftkv.name" . }}
{{- if and .Release.IsUpgrade (not (lookup "v1" "Service" .Release.Namespace (print $name "-headless"))) }}
{{- $selector := include "raftkv.selector" . | fromYaml }}
{{- range (lookup "v1" "Service" .Release.Namespace "").items }}
{{- if and (hasSuffix "-headless" .metadata.name) (deepEqual .spec.selector $selector) }}
{{- $old := trimSuffix "-headless" .metadata.name }}
{{- fail (printf "this upgrade would rename %s to %s, and start an empty cluster; set fullnameOverride=%s" $old $name $old) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/*
Every pod gets the extra values. A collision with the restore's volumes must fail now, and not when
the restore is needed. A test compares these lists with the templates.
*/}}
{{- define "raftkv.checkExtras" -}}
{{- $names := list "data" "tools" "auth" "tls" "backup" "archive" "bucket-ca" "identity" "restore-tmp" }}
{{- $paths := list "/data" "/bin" "/backup" "/restore-tmp" "/etc/raftkv/auth" "/etc/raftkv/tls" "/etc/raftkv/bucket-ca" "/etc/raftkv/identity" }}
{{- $volumes := list }}
{{- range .Values.extraVolumes }}
{{- if has .name $names }}
{{- fail (printf "extraVolumes has the name %q, which the chart uses; choose another" .name) }}
{{- end }}
{{- $volumes = append $volumes .name }}
{{- end }}
{{- range .Values.extraVolumeMounts }}
{{- if not (has .name $volumes) }}
{{- fail (printf "extraVolumeMounts names the volume %q, which is not in extraVolumes" .name) }}
{{- else if has (clean .mountPath) $paths }}
{{- fail (printf "extraVolumeMounts has the path %q, which the chart uses; choose another" .mountPath) }}
{{- end }}
{{- end }}
{{- range .Values.extraEnv }}
{{- if eq .name "RAFTKV_CLIENT_DRAIN_MS" }}
{{- fail "extraEnv sets RAFTKV_CLIENT_DRAIN_MS, but the grace period must follow the drain; set settings.client.drain_ms" }}
{{- end }}
{{- end }}
{{- end }}
