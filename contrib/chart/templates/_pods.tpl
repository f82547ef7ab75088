{{/* The labels of the pods with one role. The argument is a list of the root context and the role. */}}
{{- define "raft.labels" -}}
app.kubernetes.io/name: raft-scheduler
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* What the pods of members and workers have in common. */}}
{{- define "raft.pod" -}}
terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
# Otherwise raftd would be process 1, which ignores SIGTERM until it has started, and must collect ended processes.
shareProcessNamespace: true
# Otherwise a Service with the name raftd would set variables that raftd takes for its settings.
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

{{/* What their containers have in common. */}}
{{- define "raft.container" -}}
name: raftd
image: {{ required "name the image that you have built from contrib/Dockerfile: --set image=IMAGE" .Values.image | quote }}
securityContext:
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
ports:
  - {name: clients, containerPort: 7411}
  - {name: nodes, containerPort: 7412}
  - {name: metrics, containerPort: 7413}
# The gRPC probe of Kubernetes cannot use encrypted ports, and a TCP probe succeeds even if the process hangs. So the
# probes read the metrics. A node serves them when it has started, and the first start waits for all members. So the
# start has no time limit.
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
# Ready means that the node is connected to a leader. A rolling update waits for this before it stops the next member.
readinessProbe:
  exec:
    command:
      - python
      - -c
      - |
        from http.client import HTTPConnection
        node = HTTPConnection("127.0.0.1", 7413)
        node.request("GET", "/metrics")
        raise SystemExit(b"\nraftd_executor_attached 1" not in node.getresponse().read())
  timeoutSeconds: 5
{{- end }}
