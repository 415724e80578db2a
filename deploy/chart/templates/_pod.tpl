{{/* The parts that pods share. Each template takes the root context and the component. */}}

{{/* The start of a pod's spec. It takes the root context and the component's values instead. */}}
{{- define "catena.pod" -}}
{{- $ := first . -}}
serviceAccountName: {{ include "catena.name" $ }}
automountServiceAccountToken: false
# Variables such as CATENA_PORT would look like Catena's own.
enableServiceLinks: false
securityContext: {{- toYaml $.Values.podSecurityContext | nindent 2 }}
imagePullSecrets: {{ toJson $.Values.image.pullSecrets }}
{{- $placement := pick (last .) "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
{{- range $key, $value := $placement }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end -}}

{{/*
The start of a container. It takes the root context, whether the root file system is read-only, and
the component's values.
*/}}
{{- define "catena.container" -}}
{{- $ := first . -}}
name: catena
image: "{{ $.Values.image.repository }}:{{ $.Values.image.tag | default $.Chart.AppVersion }}"
imagePullPolicy: {{ $.Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: {{ index . 1 }}
  capabilities: {drop: [ALL]}
# Shows the reason for an exit in `kubectl describe`.
terminationMessagePolicy: FallbackToLogsOnError
resources: {{ toJson (last .).resources }}
envFrom: {{ toJson $.Values.envFrom }}
{{- end -}}

{{/*
The script that runs before a server gets SIGTERM. It takes the root context, the role and its
values. A hook cannot refuse a stop, so the script only delays it, and never fails.
*/}}
{{- define "catena.preStop" -}}
{{- $ := first . -}}
{{- $role := index . 1 -}}
{{- $id := printf "${CATENA_%s_ID}" (upper $role) -}}
{{- $wait := int $.Values.stopWaitSeconds -}}
{{- $ask := printf "timeout %d catena may-stop %s/%s --wait" $wait $role $id -}}
{{- $ask = printf "%s --endpoints ${CATENA_ADVERTISE}" $ask -}}
{{- if include "catena.tls" $ -}}
{{- $own := printf "/etc/catena-tls/%s-%s" $role $id -}}
{{- $ask = printf "%s --ca-file /etc/catena-tls/ca.pem" $ask -}}
{{- $ask = printf "%s --cert-file %s.pem --key-file %s.key" $ask $own $own -}}
{{- end -}}
sleep {{ (last .).stopDelaySeconds | default 0 | int }}; {{ $ask }} >/proc/1/fd/2 2>&1; true
{{- end -}}

{{- define "catena.podLabels" -}}
{{- $own := include "catena.selector" . | fromYaml -}}
{{ merge $own (first .).Values.podLabels | toYaml }}
{{- end -}}

{{/* The mounts of the certificates, the backup and the user's volumes. */}}
{{- define "catena.mounts" -}}
{{- $ := first . -}}
{{- if include "catena.tls" $ }}
- {name: tls, mountPath: /etc/catena-tls, readOnly: true}
{{- end }}
{{- if and $.Values.backup.claim (has (last .) (list "node" "cli")) }}
- {name: backup, mountPath: {{ include "catena.backupStore" $ }}}
{{- end }}
{{- with $.Values.extraVolumeMounts }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/*
The volumes for `catena.mounts`. The certificates have the names of `catena cert`, and a pod gets
only those of its role. All pods of a StatefulSet have one template, which also lists IDs that do
not exist yet, so that adding a pod does not restart the others.
*/}}
{{- define "catena.volumes" -}}
{{- $ := first . -}}
{{- $component := last . -}}
{{- if include "catena.tls" $ }}
{{- $holders := list }}
{{- $ids := dict "master" 7 "node" (div (add $.Values.nodes.count 15) 16 | mul 16) }}
{{- range $index := until (get $ids $component | default 0 | int) }}
{{- $holders = printf "%s-%d" $component (add1 $index) | append $holders }}
{{- end }}
- name: tls
  projected:
    defaultMode: 288  # 0440
    sources:
      {{- $secret := $.Values.tls.secret }}
      {{- range $index, $holder := $holders | default (list "admin-root") }}
      - secret:
          name: {{ $secret | default (printf "%s-%s" (include "catena.name" $) $holder) }}
          optional: {{ ne $index 0 }}
          items:
            {{- if eq $index 0 }}
            - {key: {{ empty $secret | ternary "ca.crt" "ca.pem" }}, path: ca.pem}
            {{- end }}
            {{- range $key, $path := dict "tls.crt" "pem" "tls.key" "key" }}
            {{- $path = printf "%s.%s" $holder $path }}
            - {key: {{ empty $secret | ternary $key $path }}, path: {{ $path }}}
            {{- end }}
      {{- end }}
{{- end }}
{{- if and $.Values.backup.claim (has $component (list "node" "cli")) }}
- name: backup
  persistentVolumeClaim: {claimName: {{ $.Values.backup.claim }}}
{{- end }}
{{- with $.Values.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* The template of a pod that runs the CLI as an admin. The last argument is its command. */}}
{{- define "catena.cliPod" -}}
{{- $ := first . -}}
{{- $component := initial . -}}
{{- $isFollower := eq (last $component) "standby" -}}
{{- $isHook := has (last $component) (list "cli" "standby") | not -}}
{{- $values := $isFollower | ternary $.Values.standby $.Values.cli -}}
{{- $readOnly := or $isHook $.Values.cli.emptyDir false -}}
{{- $nodes := include "catena.addresses" (list $ "node" (min 3 $.Values.nodes.count)) -}}
{{- $masters := include "catena.addresses" (list $ "master" (min 3 $.Values.masters.count)) -}}
metadata:
  labels: {{- include "catena.podLabels" $component | nindent 4 }}
  annotations: {{ toJson $.Values.podAnnotations }}
spec:
  {{- include "catena.pod" (list $ $.Values.cli) | nindent 2 }}
  restartPolicy: {{ $isHook | ternary "Never" "Always" }}
  {{- if not $isFollower }}
  # Process 1 ignores SIGTERM unless it has a handler, and these have nothing to finish.
  terminationGracePeriodSeconds: 1
  {{- end }}
  containers:
    - {{ include "catena.container" (list $ $readOnly $values) | indent 6 | trim }}
      command: {{ toJson (last .) }}
      workingDir: {{ $isHook | ternary "/etc/catena" "/tmp" }}
      env:
        # Pods and not a Service, which has no endpoints while the cluster is in trouble.
        - {name: CATENA_ENDPOINTS, value: "{{ $nodes }},{{ $masters }}"}
        {{- if include "catena.tls" $ }}
        - {name: CATENA_CA_FILE, value: /etc/catena-tls/ca.pem}
        - {name: CATENA_CERT_FILE, value: /etc/catena-tls/admin-root.pem}
        - {name: CATENA_KEY_FILE, value: /etc/catena-tls/admin-root.key}
        {{- end }}
        {{- range $.Values.env }}
        - {{ toJson . }}
        {{- end }}
      volumeMounts:
        {{- if $isHook }}
        - {name: config, mountPath: /etc/catena, readOnly: true}
        {{- else if $readOnly }}
        - {name: tmp, mountPath: /tmp}
        {{- end }}
        {{- include "catena.mounts" $component | indent 8 }}
  volumes:
    {{- if $isHook }}
    - name: config
      configMap: {name: {{ include "catena.name" $ }}-master}
    {{- else if $readOnly }}
    - {name: tmp, emptyDir: {}}
    {{- end }}
    {{- include "catena.volumes" $component | indent 4 }}
{{- end -}}

{{/*
Changes a pod's spec so that it starts before the release's other objects exist, as a hook must in
Argo CD's first sync, or in an upgrade that adds a Secret. It takes the root context and the spec.
*/}}
{{- define "catena.dropPrerequisites" -}}
{{- $ := first . -}}
{{- $spec := last . -}}
{{- $container := first $spec.containers -}}
{{- if not (lookup "v1" "ServiceAccount" $.Release.Namespace $spec.serviceAccountName) -}}
{{- $_ := unset $spec "serviceAccountName" -}}
{{- end -}}
{{- $sources := concat $spec.volumes ($container.envFrom | default list) -}}
{{- range $container.env -}}
{{- $sources = append $sources (.valueFrom | default dict) -}}
{{- end -}}
{{- range $volume := $spec.volumes -}}
{{- $sources = concat $sources (dig "projected" "sources" list $volume) -}}
{{- /* A claim cannot be optional. */ -}}
{{- if $volume.persistentVolumeClaim -}}
{{- $_ := set $spec "volumes" (without $spec.volumes $volume) -}}
{{- range $container.volumeMounts -}}
{{- if eq .name $volume.name -}}
{{- $_ := set $container "volumeMounts" (without $container.volumeMounts .) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- range $sources -}}
{{- range pick . "secret" "secretRef" "secretKeyRef" "configMap" "configMapRef" "configMapKeyRef" -}}
{{- $_ := set . "optional" true -}}
{{- end -}}
{{- end -}}
{{- end -}}
