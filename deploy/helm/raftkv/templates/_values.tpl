{{/* A value as text. Helm reads a file's numbers as floats, and would print 2.0261231e+07. */}}
{{- define "raftkv.text" -}}
{{ kindIs "float64" . | ternary (toJson .) . }}
{{- end }}

{{/* Not empty if a switch is on. A plain `if` would take the string "false" as true. */}}
{{- define "raftkv.isOn" -}}
{{ if and . (not (regexMatch "^(?i:false|no?|off|0)$" (toString .))) }}true{{ end }}
{{- end }}

{{- define "raftkv.isDigest" -}}
{{ if regexMatch "^(sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128})$" (toString .) }}true{{ end }}
{{- end }}

{{/* The milliseconds in 5000, "60s" or "1m 30s". Empty for units other than ms, s and m. */}}
{{- define "raftkv.millis" -}}
{{- $text := include "raftkv.text" (default 0 .) | nospace | replace "_" "" }}
{{- $term := "([0-9.]+)(millis|msec|ms|seconds?|secs?|s|minutes?|mins?|m|$)" }}
{{- if regexMatch (printf "^(%s)+$" $term) $text }}
{{- $sum := 0 }}
{{- range regexFindAll $term $text -1 }}
{{- $unit := regexFind "[a-z]{1,3}" . }}
{{- $factor := get (dict "s" 1000 "sec" 1000 "m" 60000 "min" 60000) $unit | default 1 }}
{{- $sum = regexFind "[0-9.]+" . | mulf $factor | add $sum }}
{{- end }}
{{- $sum }}
{{- end }}
{{- end }}

{{/*
One line for each value that is unknown or may be misread. The schema cannot refuse these values,
because releases that already have them must still upgrade.
*/}}
{{- define "raftkv.warnings" -}}
{{- $known := .Files.Get "known-values.yaml" | fromYaml }}
{{- if contains "/charts/" .Template.BasePath }}
{{- $known = omit $known "global" "enabled" }}
{{- end }}
{{- $values := include "raftkv.checkSection" (dict "path" "" "values" .Values "known" $known) }}
{{- print $values (include "raftkv.drainWarning" .) | trim }}
{{- end }}

{{- define "raftkv.checkSection" -}}
{{- range $key, $value := .values }}
{{- $check := get $.known $key | toString }}
{{- $text := include "raftkv.text" $value }}
{{- $problem := "" }}
{{- if has (toJson $value) (list "null" "{}") }}
  {{- /* Null is how an upgrade removes a value. */}}
{{- else if not (or (hasKey $.known $key) (hasKey $.known "*")) }}
  {{- $problem = print "is unknown; the known keys are " (keys $.known | sortAlpha | join ", ") }}
{{- else if and (kindIs "map" $value) (kindIs "map" (get $.known $key)) }}
  {{- include "raftkv.checkSection" (dict "path" (print $.path $key ".") "values" $value "known" (get $.known $key)) }}
{{- else if and (eq $check "parent") (ne $text "true") }}
  {{- $problem = "is ignored, because only a parent chart reads it; remove it" }}
{{- else if eq $check "fixed" }}
  {{- $problem = "is ignored, because the chart sets this label; use another label" }}
{{- else if and (eq $check "switch") (not (kindIs "bool" $value)) }}
  {{- $problem = printf "is read as %s; write true or false, without quotes" (include "raftkv.isOn" $value | default "false") }}
{{- else if and (eq $check "text") $text (not $value) }}
  {{- $problem = "is not a string, and may count as unset; quote or remove it" }}
{{- else if and (eq $check "text") (not (has (kindOf $value) (list "string" "int64"))) }}
  {{- $problem = printf "is not a string, so YAML may have changed it; quote it as %q if that is right" $text }}
{{- else if and (eq $check "size") (regexMatch "^([0-9]{1,6}([.][0-9]+)?|.*m)$" $text) }}
  {{- $problem = printf "is %s, which Kubernetes reads as bytes or millibytes; write a size such as 8Gi" $text }}
{{- else if and (eq $check "digest") $text (not (include "raftkv.isDigest" $value)) }}
  {{- $problem = "is ignored, so the pods use image.tag; write sha256: and 64 hexadecimal digits" }}
{{- end }}
{{- with $problem }}
WARNING: {{ $.path }}{{ $key }} {{ . }}.
{{- if eq $.path "persistence." }} An upgrade cannot change the volume size or class of an existing release.{{ end }}
{{- end }}
{{- end }}
{{- end }}
