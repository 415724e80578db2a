{{- include "catena.check" . -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "catena.metadata" (list . "cluster" "") | nindent 2 }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}

{{- range $role, $values := dict "master" .Values.masters "node" .Values.nodes }}
{{- $component := list $ $role }}
{{- $name := printf "%s-%s" (include "catena.name" $) $role }}
{{- $port := include "catena.port" $role }}
{{- $stopWait := int $.Values.stopWaitSeconds }}
{{- $config := include "catena.config" $component | fromYaml }}
{{- $config = mergeOverwrite $config ($values.config | default dict | deepCopy) }}
{{- /* A running process learns of new masters by itself, and needs no restart for these keys. */}}
{{- $masters := include "catena.addresses" (list $ "master" $.Values.masters.count) }}
{{- $counted := dict "masters" $masters }}
{{- if eq $role "master" }}
{{- $_ := set $counted "nodes" (int $.Values.nodes.count) }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "catena.metadata" (append $component $role) | nindent 2 }}
data:
  {{ $role }}.toml: | {{- mergeOverwrite $counted $config | toToml | trim | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "catena.metadata" (append $component $role) | nindent 2 }}
spec:
  replicas: {{ $values.count }}
  # A pod's number is its ID in Catena, and in the name of its claim.
  ordinals: {start: 1}
  # Otherwise a pod that cannot start would keep all later ones from starting.
  podManagementPolicy: Parallel
  {{- if $.Values.manualRollout }}
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  {{- else }}
  updateStrategy: {type: RollingUpdate}
  {{- end }}
  minReadySeconds: {{ $values.minReadySeconds | default 0 }}
  serviceName: {{ $name }}
  selector:
    matchLabels: {{- include "catena.selector" $component | nindent 6 }}
  template:
    metadata:
      labels: {{- include "catena.podLabels" $component | nindent 8 }}
      {{- $checksum := dict "checksum/config" (toJson $config | sha256sum) }}
      annotations: {{- merge $checksum $.Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "catena.pod" (list $ $values) | nindent 6 }}
      terminationGracePeriodSeconds: {{ add 60 $stopWait }}
      # Both are preferences, so that one zone or one machine is enough.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "catena.selector" $component | nindent 14 }}
      {{- if not $values.affinity }}
      # Not a second constraint: the scheduler ignores all of them on a machine without a zone.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "catena.selector" $component | nindent 20 }}
      {{- end }}
      containers:
        - {{ include "catena.container" (list $ true $values) | indent 10 | trim }}
          args: [serve, {{ $role }}, --config, /etc/catena/{{ $role }}.toml]
          env:
            - name: CATENA_{{ upper $role }}_ID
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            # A name, because a pod's address changes at each restart.
            - name: CATENA_ADVERTISE
              value: {{ $name }}-$(CATENA_{{ upper $role }}_ID).
              {{- include "catena.domain" $component }}:{{ $port }}
            {{- if eq $role "master" }}
            # Lets a removed master join again from its old claim, but only in a new pod.
            - name: CATENA_POD_UID
              valueFrom:
                fieldRef: {fieldPath: metadata.uid}
            - name: CATENA_POD_COUNT
              valueFrom:
                configMapKeyRef:
                  name: {{ include "catena.name" $ }}-resize
                  key: masters
                  optional: true
            {{- end }}
            {{- with $values.zoneField }}
            - name: CATENA_ZONE
              valueFrom:
                fieldRef: {fieldPath: {{ quote . }}}
            {{- end }}
            {{- range $.Values.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: grpc, containerPort: {{ $port }}}
            - {name: http, containerPort: {{ add1 $port }}}
            {{- if $config.resp_listen }}
            - {name: redis, containerPort: 6379}
            {{- end }}
            {{- if $config.etcd_listen }}
            - {name: etcd, containerPort: 2379}
            {{- end }}
          # Recovery takes time in proportion to the data, and a restart would begin it again.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 43200
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2
          {{- if $stopWait }}
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - {{ include "catena.preStop" (list $ $role $values) | toJson }}
          {{- else if $values.stopDelaySeconds }}
          lifecycle:
            preStop:
              sleep: {seconds: {{ $values.stopDelaySeconds }}}
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/catena}
            - {name: config, mountPath: /etc/catena, readOnly: true}
            {{- include "catena.mounts" $component | indent 12 }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        {{- include "catena.volumes" $component | indent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.storage.className }}
        storageClassName: {{ eq . "-" | ternary "" . | quote }}
        {{- end }}
        resources:
          requests: {storage: {{ $values.storage.size }}}
{{- /* A single pod's budget would allow its eviction while it serves, but not if it crashes. */}}
{{- if gt (int $values.count) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "catena.metadata" (append $component $role) | nindent 2 }}
spec:
  maxUnavailable: 1
  # An unready pod may hold a needed copy, so it is evicted only while all others are ready.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {{- include "catena.selector" $component | nindent 6 }}
{{- end }}
{{- end }}
