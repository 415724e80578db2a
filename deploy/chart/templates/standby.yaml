{{- if (.Values.standby).store }}
{{- /* A Deployment would restart a follower that exits after the promotion. */}}
{{- $command := list "catena" "standby" "follow" .Values.standby.store "--stay" }}
{{- $command = concat $command (.Values.standby.args | default list) }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "catena.metadata" (list . "standby" "standby") | nindent 2 }}
spec:
  # A rollout briefly runs two followers, of which one waits.
  replicas: 1
  selector:
    matchLabels: {{- include "catena.selector" (list . "standby") | nindent 6 }}
  template: {{- include "catena.cliPod" (list . "standby" $command) | nindent 4 }}
{{- end }}
