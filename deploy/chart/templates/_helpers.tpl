{{/* The labels of a component, which are also its selector. Takes (list ROOT COMPONENT). */}}
{{- define "unibus.labels" -}}
app.kubernetes.io/name: unibus
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The fields that all pods share. Takes (list ROOT VALUES), with the values of the nodes or of the gate. */}}
{{- define "unibus.pod" -}}
{{- $root := first . -}}
automountServiceAccountToken: false
# A Service named unibus-node would otherwise set UNIBUS_NODE_* variables.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
  {{- with $root.Values.user }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- with $root.Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- range $field, $value := pick (last .) "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "unibus.container" -}}
{{- if contains ":" (base .Values.image.repository) }}
{{- fail "image.repository: move the tag or digest to image.tag" }}
{{- end }}
{{- $tag := .Values.image.tag | default .Chart.AppVersion -}}
image: "{{ .Values.image.repository }}{{ if not (hasPrefix "@" $tag) }}:{{ end }}{{ required "image.tag: set it, or use the chart of a release" $tag }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The variables with which every command of unibus-node finds its settings and data. */}}
{{- define "unibus.nodeEnv" -}}
- {name: UNIBUS_NODE_BUNDLE, value: /etc/unibus/nodes.bundle}
# Some drivers open a volume's root to all users, so the node makes a private folder in it.
- {name: UNIBUS_NODE_DATA_DIR, value: /volume/data}
{{- if .Values.metrics.tokenSecret }}
{{- if not (hasKey (.Values.env | default dict) "UNIBUS_NODE_LISTEN_ADMIN") }}
- {name: UNIBUS_NODE_LISTEN_ADMIN, value: "0.0.0.0:7402"}
{{- end }}
- {name: UNIBUS_NODE_ADMIN_TOKEN_FILE, value: /etc/unibus/metrics.token}
{{- end }}
{{- range $name, $value := .Values.env }}
{{- if has (trimPrefix "UNIBUS_NODE_" $name) (list "BUNDLE" "DATA_DIR" "NAME" "FORM_UNTIL") }}
{{- fail (printf "env.%s: the chart sets this variable; remove it" $name) }}
{{- end }}
- {name: {{ quote $name }}, value: {{ quote $value }}}
{{- end }}
{{- end }}

{{/* A node's mounts. They use no subPath, which would never show a renewed Secret. */}}
{{- define "unibus.nodeMounts" -}}
- {name: secrets, mountPath: /etc/unibus, readOnly: true}
- {name: data, mountPath: /volume}
{{- end }}

{{- define "unibus.nodeSecrets" -}}
- name: secrets
  projected:
    defaultMode: 288 # 0440
    sources:
      - secret:
          name: {{ quote .Values.bundleSecret }}
          items: [{key: nodes.bundle, path: nodes.bundle}]
      {{- with .Values.metrics.tokenSecret }}
      - secret:
          name: {{ quote . }}
          items: [{key: token, path: metrics.token}]
      {{- end }}
{{- end }}

{{/* Keeps a component's pods apart where that is possible. Takes (list ROOT COMPONENT). */}}
{{- define "unibus.preferApart" -}}
preferredDuringSchedulingIgnoredDuringExecution:
  - weight: 100
    podAffinityTerm:
      topologyKey: {{ quote (first .).Values.antiAffinity.topologyKey }}
      labelSelector:
        matchLabels: {{- include "unibus.labels" . | nindent 10 }}
{{- end }}

{{/* The names of the nodes' pods that are missing or not ready during an upgrade. Only `helm upgrade` can look them up. */}}
{{- define "unibus.unreadyPods" -}}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name -}}
{{- range until (min (dig "spec" "replicas" 0 $set) .Values.nodes | int) -}}
{{- $name := printf "%s-%d" $.Release.Name . -}}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace $name -}}
{{- $isReady := false -}}
{{- range dig "status" "conditions" list $pod -}}
{{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) -}}
{{- end -}}
{{- if or (not $isReady) (dig "metadata" "deletionTimestamp" "" $pod) }} {{ $name }}{{ end -}}
{{- end -}}
{{- end }}
