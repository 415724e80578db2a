{{- /*
A rollout of parallel pods ignores the unready ones with lower ordinals, and the disruption budget.
So an upgrade starts only while all pods are ready. A rollback is how a failed rollout is repaired,
and is never held up.
*/}}
{{- if not .Values.manualRollout }}
{{- $command := list "sh" "-c" (.Files.Get "ready.sh") "ready" }}
{{- range $role, $count := dict "master" .Values.masters.count "node" .Values.nodes.count }}
{{- $host := printf "%s-%s-%%s.%s" (include "catena.name" $) $role (include "catena.domain" (list $ $role)) }}
{{- $address := printf "%s:%d" $host (include "catena.port" $role | add1) }}
{{- $command = concat $command (list (int $count | toString) $address) }}
{{- end }}
{{- $pod := include "catena.cliPod" (list $ "ready" $command) | fromYaml }}
{{- $_ := include "catena.dropPrerequisites" (list $ $pod.spec) }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "catena.metadata" (list $ "ready" "all-pods-ready") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade
    # Before the hooks that change anything.
    helm.sh/hook-weight: "-2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 1
  template: {{- toYaml $pod | nindent 4 }}
{{- end }}
