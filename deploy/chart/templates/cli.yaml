{{- if .Values.cli.enabled }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "catena.metadata" (list . "cli" "cli") | nindent 2 }}
spec:
  replicas: 1
  selector:
    matchLabels: {{- include "catena.selector" (list . "cli") | nindent 6 }}
  template: {{- include "catena.cliPod" (list . "cli" (list "sleep" "infinity")) | nindent 4 }}
{{- end }}
