{{- if include "raftkv.isOn" .Values.backup.enabled }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "raftkv.name" . }}-backup
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # These pods must not have the labels that the services and the disruption budget select.
      template:
        spec:
          {{- include "raftkv.pod" . | nindent 10 }}
          restartPolicy: OnFailure
          containers:
            - name: backup
              {{- include "raftkv.container" . | nindent 14 }}
              command: [rkv-cli, snapshot, save, "/backup/{{ include "raftkv.text" .Values.backup.file }}", --force{{ range .Values.backup.options }}, {{ quote . }}{{ end }}]
              env:
                {{- include "raftkv.clientEnv" . | nindent 16 }}
                - {name: RAFTKV_ENDPOINTS, value: {{ include "raftkv.serviceHost" . }}}
              volumeMounts:
                - {name: backup, mountPath: /backup}
                {{- include "raftkv.secretMounts" . | indent 16 }}
          volumes:
            - name: backup
              persistentVolumeClaim:
                claimName: {{ required "backup.enabled needs backup.existingClaim" .Values.backup.existingClaim | include "raftkv.text" | quote }}
            {{- include "raftkv.secretVolumes" . | indent 12 }}
{{- end }}
