{{- define "raftkv.snapshotEnv" }}
{{ include "raftkv.clientEnv" . }}
- {name: RAFTKV_ENDPOINTS, value: {{ include "raftkv.serviceHost" . }}}
{{- end }}
{{- if .Values.backup.enabled }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "raftkv.name" . }}-backup
  labels: {{ include "raftkv.labels" (list . "raftkv") }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels: {{ include "raftkv.labels" (list . "raftkv-snapshot") }}
    spec:
      template:
        metadata:
          # The selectors of the nodes and of the continuous backup must not match these pods.
          labels: {{ include "raftkv.labels" (list . "raftkv-snapshot" .Values.podLabels) }}
        spec:
          {{- include "raftkv.pod" . | nindent 10 }}
          {{- (.Values.serviceAccount).name | include "raftkv.account" | indent 10 }}
          restartPolicy: OnFailure
          containers:
            - name: backup
              {{- include "raftkv.container" . | nindent 14 }}
              command: [rkv-cli, snapshot, save, "/backup/{{ .Values.backup.file }}", --force{{ range .Values.backup.options }}, {{ quote . }}{{ end }}]
              env: {{- include "raftkv.env" (list (include "raftkv.snapshotEnv" .) .Values.extraEnv) | indent 16 }}
              resources: {{ toJson .Values.backup.resources }}
              volumeMounts:
                - {name: backup, mountPath: /backup}
                {{- include "raftkv.sharedMounts" . | indent 16 }}
          volumes:
            - name: backup
              persistentVolumeClaim:
                claimName: {{ required "backup.enabled needs backup.existingClaim" .Values.backup.existingClaim | quote }}
            {{- include "raftkv.sharedVolumes" . | indent 12 }}
{{- end }}
