{{/* Pod labels for a role. Takes a list: the root context and the role. */}}
{{- define "raft.labels" -}}
app.kubernetes.io/name: raft-scheduler
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Pod spec shared by members and workers. */}}
{{- define "raft.pod" -}}
terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
# As PID 1, raftd would ignore SIGTERM during startup and would have to reap orphaned processes.
shareProcessNamespace: true
# A Service named raftd would inject RAFTD_* variables, which raftd reads as settings.
enableServiceLinks: false
automountServiceAccountToken: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/*
The extra volume mounts and volumes of a role, given its values. Unless those mount /dev/shm, it gets a volume: the
runtime's 64 MB are too little for PyTorch's DataLoader. Its contents count against the container's memory limit.
*/}}
{{- define "raft.extraVolumeMounts" -}}
{{- $paths := list }}
{{- range .extraVolumeMounts }}
{{- $paths = append $paths (clean .mountPath) }}
{{- end }}
{{- if not (has "/dev/shm" $paths) }}
- {name: raft-shm, mountPath: /dev/shm}
{{- end }}
{{- range .extraVolumeMounts }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{- define "raft.extraVolumes" -}}
- {name: raft-shm, emptyDir: {medium: Memory}}
{{- range .extraVolumes }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* Container spec shared by members and workers. */}}
{{- define "raft.container" -}}
name: raftd
image: {{ required "an image built from contrib/Dockerfile is required: --set image=IMAGE" .Values.image | quote }}
securityContext:
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
ports:
  - {name: clients, containerPort: 7411}
  - {name: nodes, containerPort: 7412}
  - {name: metrics, containerPort: 7413}
# The probes use /metrics: gRPC probes do not support TLS, and a TCP probe succeeds even if the process hangs.
# Startup has no time limit, because metrics are served only after bootstrap, which waits for all members.
startupProbe:
  httpGet: {path: /metrics, port: metrics}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 1000000000
livenessProbe:
  httpGet: {path: /metrics, port: metrics}
  timeoutSeconds: 5
  failureThreshold: 6
  terminationGracePeriodSeconds: 30
# Ready means that the node is connected to a leader and, if it is a member, has caught up since it started.
# A rolling update waits for this before it stops the next member.
readinessProbe:
  exec:
    command:
      - python
      - -c
      - |
        from http.client import HTTPConnection
        node = HTTPConnection("127.0.0.1", 7413)
        node.request("GET", "/metrics")
        metrics = node.getresponse().read()
        raise SystemExit(b"\nraftd_executor_attached 1" not in metrics or b"\nraftd_raft_caught_up 0" in metrics)
  timeoutSeconds: 5
{{- end }}
