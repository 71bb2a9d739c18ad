{{- /* The name must suit a Service, and leave 11 of a label's 63 characters for the hash of the pods' revision. */ -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" .Release.Name) }}
{{- fail (printf "release name %q: use at most 52 lowercase letters, digits and hyphens, beginning with a letter" .Release.Name) }}
{{- end }}
{{- $labels := include "unibus.labels" (list . "node") -}}
apiVersion: v1
kind: Service
metadata:
  name: "{{ .Release.Name }}"
  namespace: {{ quote .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  # Nodes become ready only after they have found each other, and an admin must reach nodes whose disks are full.
  publishNotReadyAddresses: true
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: client, port: 7400, protocol: TCP}
    - {name: peer, port: 7401, protocol: UDP}
    {{- if .Values.metrics.tokenSecret }}
    - {name: metrics, port: 7402, protocol: TCP}
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "{{ .Release.Name }}"
  namespace: {{ quote .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
---
# The permission to form is outside the pod template, so that withdrawing it restarts no node.
apiVersion: v1
kind: ConfigMap
metadata:
  name: "{{ .Release.Name }}-formation"
  namespace: {{ quote .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
data:
  until: {{ .Values.formUntil | default "" | quote }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "{{ .Release.Name }}"
  namespace: {{ quote .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  serviceName: {{ quote .Release.Name }}
  replicas: {{ .Values.nodes }}
  # The default policy waits for the first pod to be ready, which needs the others.
  podManagementPolicy: Parallel
  # Under that policy a rollout ignores unready pods with lower numbers, and would take the majority.
  updateStrategy:
    {{- if include "unibus.unreadyPods" . }}
    type: OnDelete
    {{- else }}
    type: RollingUpdate
    {{- end }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "unibus.pod" (list . .Values) | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- if .Values.antiAffinity.required }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ quote .Values.antiAffinity.topologyKey }}
              labelSelector:
                matchLabels: {{- $labels | nindent 18 }}
          {{- else }}
          {{- include "unibus.preferApart" (list . "node") | nindent 10 }}
          {{- end }}
      containers:
        - name: node
          {{- include "unibus.container" . | nindent 10 }}
          args: [run]
          env:
            - name: UNIBUS_NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: UNIBUS_NODE_FORM_UNTIL
              valueFrom:
                configMapKeyRef: {name: "{{ .Release.Name }}-formation", key: until}
            {{- include "unibus.nodeEnv" . | nindent 12 }}
          ports:
            - {name: client, containerPort: 7400, protocol: TCP}
            - {name: peer, containerPort: 7401, protocol: UDP}
            {{- if .Values.metrics.tokenSecret }}
            - {name: metrics, containerPort: 7402, protocol: TCP}
            {{- end }}
          # The kubelet cannot call the admin port, which needs a token or loopback. `probe` asks the socket in the
          # data directory, so that a changed Secret cannot fail all pods at once. It gives up after 10 s.
          startupProbe:
            exec: {command: [unibus-node, probe, livez]}
            periodSeconds: 2
            timeoutSeconds: 12
            # Half an hour, for a large volume on a slow disk.
            failureThreshold: 900
          # A restart helps neither a node without a quorum nor one with a full disk, so liveness ignores readiness.
          livenessProbe:
            exec: {command: [unibus-node, probe, livez]}
            periodSeconds: 10
            timeoutSeconds: 12
            failureThreshold: 6
          readinessProbe:
            exec: {command: [unibus-node, probe, readyz]}
            periodSeconds: 5
            timeoutSeconds: 12
            failureThreshold: 2
          resources: {{ toJson .Values.resources }}
          volumeMounts: {{- include "unibus.nodeMounts" . | nindent 12 }}
      volumes: {{- include "unibus.nodeSecrets" . | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
