{{- if .Values.gate.enabled }}
{{- $labels := include "unibus.labels" (list . "gate") -}}
apiVersion: v1
kind: Service
metadata:
  name: "{{ .Release.Name }}-gate"
  namespace: {{ quote .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: https, port: 7480, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "{{ .Release.Name }}-gate"
  namespace: {{ quote .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  unhealthyPodEvictionPolicy: AlwaysAllow
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: "{{ .Release.Name }}-gate"
  namespace: {{ quote .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ .Values.gate.replicas }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      {{- with .Values.gate.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "unibus.pod" (list . .Values.gate) | nindent 6 }}
      affinity:
        podAntiAffinity: {{- include "unibus.preferApart" (list . "gate") | nindent 10 }}
      containers:
        - name: gate
          {{- include "unibus.container" . | nindent 10 }}
          command: [unibusctl, gate, --config, /etc/unibus/gate.toml]
          env:
            - {name: UNIBUS_CREDENTIALS_FILE, value: /etc/unibus/gate.credentials}
            - {name: XDG_DATA_HOME, value: /volume}
            {{- if not (hasKey (.Values.gate.env | default dict) "TMPDIR") }}
            # The image has no /tmp. At older feature levels, an upload waits there until it is known to fit its room.
            - {name: TMPDIR, value: /volume}
            {{- end }}
            {{- range $name, $value := .Values.gate.env }}
            {{- if has $name (list "UNIBUS_CREDENTIALS_FILE" "XDG_DATA_HOME") }}
            {{- fail (printf "gate.env.%s: the chart sets this variable; remove it" $name) }}
            {{- end }}
            - {name: {{ quote $name }}, value: {{ quote $value }}}
            {{- end }}
          ports:
            - {name: https, containerPort: 7480, protocol: TCP}
          {{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}
          # Services and ingresses go on sending connections to a deleted pod for a moment.
          lifecycle:
            preStop:
              sleep: {seconds: 5}
          {{- end }}
          livenessProbe:
            httpGet: {scheme: HTTPS, port: 7480, path: /livez}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {scheme: HTTPS, port: 7480, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 10
          resources: {{ toJson .Values.gate.resources }}
          volumeMounts:
            - {name: secrets, mountPath: /etc/unibus, readOnly: true}
            - {name: data, mountPath: /volume}
      volumes:
        - {name: data, emptyDir: {}}
        - name: secrets
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret:
                  name: {{ required "gate.secret: name a Secret with gate.toml and gate.credentials" .Values.gate.secret | quote }}
              - secret:
                  name: {{ required "gate.tlsSecret: name a Secret with tls.crt and tls.key" .Values.gate.tlsSecret | quote }}
                  items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
{{- end }}
