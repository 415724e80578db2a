{{- /*
Kubernetes stops surplus pods at once, so their replicas move to other nodes before an upgrade, and
they are forgotten after it. An upgrade that changes no count has no hook, and thus also works on a
broken cluster. A rollback uses the hooks of its target, which cannot know the counts to come.
*/}}
{{- $changes := .Values.alwaysResize }}
{{- range $role, $count := dict "master" .Values.masters.count "node" .Values.nodes.count }}
{{- $name := printf "%s-%s" (include "catena.name" $) $role }}
{{- with lookup "apps/v1" "StatefulSet" $.Release.Namespace $name }}
{{- /* Without pods, the cluster was stopped by hand, and nothing could respond to a hook. */}}
{{- $changes = or $changes (not (has (int .spec.replicas) (list 0 (int $count)))) }}
{{- end }}
{{- end }}
{{- $resize := list "catena" "resize" "--yes" "--timeout=30s" }}
{{- $resize = printf "--nodes=%d" (int .Values.nodes.count) | append $resize }}
{{- $resize = printf "--masters=%d" (int .Values.masters.count) | append $resize }}
{{- range $when, $command := dict "pre" $resize "post" (append $resize "--forget") }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "catena.metadata" (list $ "resize" (printf "%s-resize" $when)) | nindent 2 }}
  annotations:
    helm.sh/hook: {{ $when }}-rollback{{ if $changes }},{{ $when }}-upgrade{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  template: {{- include "catena.cliPod" (list $ "resize" $command) | nindent 4 }}
{{- end }}
