{{- /*
Kubernetes stops surplus pods at once, so their replicas move to other nodes before an upgrade, and
they are forgotten after it. Likewise, the number of copies falls before, and rises after. An upgrade
that is known to change no count runs neither job. The change is unknown without an API server, as
under Argo CD, and to a rollback, which uses the hooks of its target. The first hook then finds out
by itself whether there is anything to do.
*/}}
{{- $runs := dict "pre" .Values.alwaysResize "post" .Values.alwaysResize }}
{{- $shrinks := false }}
{{- range $role, $count := dict "master" .Values.masters.count "node" .Values.nodes.count }}
{{- $name := printf "%s-%s" (include "catena.name" $) $role }}
{{- $found := lookup "apps/v1" "StatefulSet" $.Release.Namespace $name }}
{{- $replicas := dig "spec" "replicas" -1 $found | int }}
{{- $shrinks = or $shrinks (gt $replicas (int $count)) }}
{{- if ne $replicas (int $count) }}
{{- $_ := set $runs "pre" true }}
{{- /* Without pods, the cluster was stopped by hand, and may take long to respond again. */}}
{{- $_ := set $runs "post" (or $runs.post (ne $replicas 0)) }}
{{- end }}
{{- end }}
{{- $prefix := include "catena.name" . }}
{{- $copies := (.Values.masters.config | default dict).replicas | default 0 | int }}
{{- with lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-master" $prefix) }}
{{- $applied := regexFind "(?m)^replicas = [0-9]" (get .data "master.toml") }}
{{- if ne $copies ($applied | trimPrefix "replicas = " | int) }}
{{- $runs = dict "pre" true "post" true }}
{{- end }}
{{- end }}
{{- range $when, $mode := dict "pre" ($shrinks | ternary "shrink" "check") "post" "forget" }}
{{- $command := list "sh" "-c" ($.Files.Get "resize.sh") "resize" $mode }}
{{- range $role, $count := dict "master" $.Values.masters.count "node" $.Values.nodes.count }}
{{- $domain := include "catena.domain" (list $ $role) }}
{{- $surplus := printf "%s-%s-%d.%s" $prefix $role (add1 $count) $domain }}
{{- $command = concat $command (list (int $count | toString) $surplus) }}
{{- end }}
{{- $command = append $command (toString $copies) }}
{{- $pod := include "catena.cliPod" (list $ "resize" $command) | fromYaml }}
{{- if eq $when "pre" }}
{{- $_ := include "catena.dropPrerequisites" (list $ $pod.spec) }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "catena.metadata" (list $ "resize" (printf "%s-resize" $when)) | nindent 2 }}
  annotations:
    helm.sh/hook: {{ $when }}-rollback{{ if get $runs $when }},{{ $when }}-upgrade{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  template: {{- toYaml $pod | nindent 4 }}
{{- end }}
---
# The desired count, published before any master is removed. A surplus master whose pod is created
# again before the scale-down reads it, and stays out.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "catena.metadata" (list . "resize" "resize") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install,pre-rollback,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation
data:
  masters: {{ int .Values.masters.count | quote }}
