{{- /*
Restores into the first pod's claim. The other pods start empty and copy the data, so their volumes
are created where the StatefulSet's anti-affinity puts them. They cannot bootstrap an empty cluster,
because that needs every initial member.
*/}}
{{- $restore := .Values.restore | default dict }}
{{- if $restore.source }}
{{- if include "raftkv.isConnected" . }}
{{- fail "restore.source is only for helm template, because the nodes must not run during a restore; see docs/KUBERNETES.md" }}
{{- end }}
{{- $name := include "raftkv.name" . }}
{{- $backup := .Values.continuousBackup | default dict }}
{{- $action := $restore.inspect | default false | ternary "inspect" "restore" }}
{{- $isLocal := hasPrefix "/" $restore.source }}
{{- /* The services, the disruption budget and the anti-affinity must not select this pod. */}}
{{- $labels := dict "app.kubernetes.io/name" "raftkv-restore" "app.kubernetes.io/instance" .Release.Name }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $action }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ toJson $labels }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{ toJson $labels }}
    spec:
      {{- include "raftkv.pod" . | nindent 6 }}
      restartPolicy: Never
      {{- with $backup.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      containers:
        - name: {{ $action }}
          {{- include "raftkv.container" . | nindent 10 }}
          {{- $command := list "raftkvd" "snapshot" $action $restore.source }}
          {{- if not $restore.inspect }}
          {{- $command = concat $command (list "--cluster") ($restore.options | default list) }}
          {{- end }}
          {{- if $restore.identitySecret }}
          {{- $command = append $command "--identity=/etc/raftkv/identity/key.txt" }}
          {{- end }}
          command: {{ toJson $command }}
          env:
            - {name: RAFTKV_HOSTNAME, value: {{ $name }}-0}
            {{- include "raftkv.nodeEnv" . | nindent 12 }}
            {{- include "raftkv.bucketEnv" (dict "backup" $backup "tmp" "/tmp") | indent 12 }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- if not $restore.inspect }}
            - {name: data, mountPath: /data}
            {{- end }}
            {{- if $isLocal }}
            - {name: archive, mountPath: /backup, readOnly: true}
            {{- end }}
            {{- if $restore.identitySecret }}
            - {name: identity, mountPath: /etc/raftkv/identity, readOnly: true}
            {{- end }}
            {{- include "raftkv.secretMounts" . | indent 12 }}
            {{- include "raftkv.bucketMounts" $backup | indent 12 }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if not $restore.inspect }}
        - {name: data, persistentVolumeClaim: {claimName: data-{{ $name }}-0}}
        {{- end }}
        {{- if $isLocal }}
        - name: archive
          persistentVolumeClaim:
            claimName: {{ coalesce $restore.claim $backup.existingClaim (print $name "-continuous-backup") | quote }}
        {{- end }}
        {{- with $restore.identitySecret }}
        - {name: identity, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
        {{- end }}
        {{- include "raftkv.secretVolumes" . | indent 8 }}
        {{- include "raftkv.bucketVolumes" $backup | indent 8 }}
{{- if not $restore.inspect }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $name }}-0
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec: {{- include "raftkv.dataClaim" . | nindent 2 }}
{{- end }}
{{- end }}
