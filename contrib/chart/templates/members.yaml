apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  clusterIP: None
  # Members must resolve each other's names before they can become ready.
  publishNotReadyAddresses: true
  selector: {{- include "raft.labels" (list . "member") | nindent 4 }}
  ports:
    - {name: clients, port: 7411}
    - {name: nodes, port: 7412}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "raft.labels" (list . "member") | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.members.replicas }}
  # Bootstrap waits until all members are up.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "raft.labels" (list . "member") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "raft.labels" (list . "member") | nindent 8 }}
    spec:
      {{- include "raft.pod" . | nindent 6 }}
      nodeSelector: {{ toJson .Values.members.nodeSelector }}
      tolerations: {{ toJson .Values.members.tolerations }}
      affinity:
        {{- range $kind, $rules := .Values.members.affinity }}
        {{ $kind }}: {{ toJson $rules }}
        {{- end }}
        {{- if not (hasKey .Values.members.affinity "podAntiAffinity") }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "raft.labels" (list . "member") | nindent 20 }}
        {{- end }}
      containers:
        - {{- include "raft.container" . | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              # Never overwrite an initialized member's join file: `cluster rotate-key` updates it.
              if [ ! -e /mnt/data/node/identity.json ]; then
                install -m 600 "/mnt/join/$(hostname).join" /mnt/data/member.join
                sync /mnt/data/member.join
              fi
              # Kubernetes may add group permissions to every file when it mounts the volume.
              chmod 600 /mnt/data/member.join
              # Tasks get the soft limit on open files, which is 1024 under containerd 2.
              ulimit -Sn "$(ulimit -Hn)"
              exec raftd run --join-file /mnt/data/member.join --data-dir /mnt/data/node --metrics 0.0.0.0:7413 "$@"
            - raftd
          args: {{ toJson (toStrings .Values.members.args) }}
          env:
            # For `kubectl exec ... raftctl`.
            - {name: RAFTCTL_JOIN_FILE, value: /mnt/data/member.join}
            {{- range .Values.members.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          resources: {{ toJson .Values.members.resources }}
          volumeMounts:
            - {name: data, mountPath: /mnt/data}
            - {name: join, mountPath: /mnt/join, readOnly: true}
            {{- include "raft.extraVolumeMounts" .Values.members | trim | nindent 12 }}
      volumes:
        - name: join
          secret: {secretName: {{ .Release.Name }}-members, defaultMode: 0440}
        {{- include "raft.extraVolumes" .Values.members | trim | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.members.storageClassName }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.members.storage }}}
