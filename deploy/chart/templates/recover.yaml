{{- if .Values.recover.node }}
{{- if .Release.IsUpgrade }}
{{- fail "recover.node: a release must not keep this value; use it with `helm template --show-only templates/recover.yaml`" }}
{{- end }}
{{- if not (regexMatch (printf "^%s-[0-9]+$" .Release.Name) .Values.recover.node) }}
{{- fail (printf "recover.node: found %q, expected a pod of this release, such as %s-0" .Values.recover.node .Release.Name) }}
{{- end }}
{{- $labels := include "unibus.labels" (list . "recover") -}}
apiVersion: v1
kind: Pod
metadata:
  name: "{{ .Release.Name }}-recover"
  namespace: {{ quote .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  {{- include "unibus.pod" (list . .Values) | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: recover
      {{- include "unibus.container" . | nindent 6 }}
      args: [recover{{ if .Values.recover.othersAreLost }}, --others-are-lost{{ end }}]
      env:
        - {name: UNIBUS_NODE_NAME, value: {{ quote .Values.recover.node }}}
        {{- include "unibus.nodeEnv" . | nindent 8 }}
      resources: {{ toJson .Values.resources }}
      volumeMounts: {{- include "unibus.nodeMounts" . | nindent 8 }}
  volumes:
    {{- include "unibus.nodeSecrets" . | nindent 4 }}
    - name: data
      persistentVolumeClaim: {claimName: "data-{{ .Values.recover.node }}"}
{{- end }}
