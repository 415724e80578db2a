{{- $name := include "catena.name" . }}
{{- range $role := .Values.monitoring.podMonitors | ternary (list "master" "node") list }}
{{- $domain := include "catena.domain" (list $ $role) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "catena.metadata" (list $ $role $role) | nindent 2 }}
    {{- with $.Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "catena.selector" (list $ $role) | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      interval: 15s
      relabelings:
        # The alerts and the dashboard need these two labels.
        - {targetLabel: job, replacement: catena-{{ $role }}}
        - {targetLabel: cluster, replacement: "{{ $.Release.Namespace }}/{{ $name }}"}
        # The pod's name is in its certificate, and outlasts a restart.
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: __address__
          replacement: "${1}.{{ $domain }}:{{ include "catena.port" $role | add1 }}"
      {{- if include "catena.tls" $ }}
      scheme: https
      tlsConfig:
        ca:
          {{- if $.Values.tls.secret }}
          secret: {name: {{ $.Values.tls.secret }}, key: ca.pem}
          {{- else }}
          secret: {name: {{ $name }}-{{ $role }}-1, key: ca.crt}
          {{- end }}
      authorization:
        credentials: {name: {{ $.Values.monitoring.tokenSecret }}, key: token}
      {{- end }}
{{- end }}
{{- if .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "catena.metadata" (list . "monitoring" "") | nindent 2 }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec: {{- .Files.Get "monitoring/alerts.yml" | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "catena.metadata" (list . "monitoring" "dashboard") | nindent 2 }}
    grafana_dashboard: "1"
data:
  catena.json: {{ .Files.Get "monitoring/dashboard.json" | toJson }}
{{- end }}
