apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-workers
spec:
  replicas: {{ .Values.workers.replicas }}
  selector:
    matchLabels: {{- include "raft.labels" (list . "worker") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "raft.labels" (list . "worker") | nindent 8 }}
    spec:
      {{- include "raft.pod" . | nindent 6 }}
      nodeSelector: {{ toJson .Values.workers.nodeSelector }}
      tolerations: {{ toJson .Values.workers.tolerations }}
      affinity: {{ toJson .Values.workers.affinity }}
      containers:
        - {{- include "raft.container" . | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              install -m 600 /mnt/join/workers.join "$HOME/workers.join"
              # Tasks get the soft limit on open files, which is 1024 under containerd 2.
              ulimit -Sn "$(ulimit -Hn)"
              exec raftd run --join-file "$HOME/workers.join" --metrics 0.0.0.0:7413 "$@"
            - raftd
          args: {{ toJson (toStrings .Values.workers.args) }}
          env: {{ toJson .Values.workers.extraEnv }}
          resources: {{ toJson .Values.workers.resources }}
          volumeMounts:
            - {name: join, mountPath: /mnt/join, readOnly: true}
            {{- include "raft.extraVolumeMounts" .Values.workers | trim | nindent 12 }}
      volumes:
        - name: join
          secret: {secretName: {{ .Release.Name }}-workers, defaultMode: 0440}
        {{- include "raft.extraVolumes" .Values.workers | trim | nindent 8 }}
