{{/*
Names, labels and addresses. A template that takes a list gets the root context first, and then the
component: `master`, `node`, `cli`, `standby`, `ready` or `resize`.
*/}}

{{/*
The prefix of all names. It leaves space for suffixes within 63 characters. The chart's name is its
alias if it has one, so that a release may have several clusters.
*/}}
{{- define "catena.name" -}}
{{- $name := .Release.Name | replace "." "-" -}}
{{- if not (and (eq .Chart.Name "catena") (contains "catena" $name)) -}}
{{- $name = printf "%s-%s" $name (kebabcase .Chart.Name) -}}
{{- end -}}
{{- /* The name of a Service must start with a letter. */ -}}
{{- $name = regexReplaceAll "^[0-9]" $name "r${0}" -}}
{{- if gt (len $name) 40 -}}
{{- $name = printf "%s-%s" ($name | trunc 33 | trimSuffix "-") ($name | sha256sum | trunc 6) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* Never random, so that every rendering of a release gives the same cluster. */}}
{{- define "catena.clusterId" -}}
{{- $derived := printf "%s/%s" .Release.Namespace (include "catena.name" .) | sha256sum -}}
{{- .Values.clusterId | default (trunc 32 $derived) | replace "-" "" | lower -}}
{{- end -}}

{{/* These labels never change, so selectors and claims can use them. */}}
{{- define "catena.selector" -}}
app.kubernetes.io/name: {{ (first .).Chart.Name | quote }}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{- define "catena.labels" -}}
{{- $ := first . -}}
{{ include "catena.selector" . }}
app.kubernetes.io/version: {{ $.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ $.Release.Service }}
{{- end -}}

{{/* The metadata of an object. The arguments are the root, the component and a name's suffix. */}}
{{- define "catena.metadata" -}}
{{- $ := first . -}}
name: {{ printf "%s-%s" (include "catena.name" $) (last .) | trimSuffix "-" }}
namespace: {{ $.Release.Namespace | quote }}
labels: {{- include "catena.labels" (initial .) | nindent 2 }}
{{- end -}}

{{/* The DNS domain of a role's pods. */}}
{{- define "catena.domain" -}}
{{- $ := first . -}}
{{ include "catena.name" $ }}-{{ last . }}.{{ $.Release.Namespace }}.svc.
{{- $.Values.clusterDomain }}
{{- end -}}

{{/* The gRPC port of a role. Its HTTP port is the next one. */}}
{{- define "catena.port" -}}
{{ eq . "node" | ternary 7401 7501 }}
{{- end -}}

{{/* The comma-separated addresses of a role's pods. The last argument is their number. */}}
{{- define "catena.addresses" -}}
{{- $ := first . -}}
{{- $role := index . 1 -}}
{{- $domain := include "catena.domain" (list $ $role) -}}
{{- range $index := until (int (last .)) -}}
{{- if $index }},{{ end -}}
{{ include "catena.name" $ }}-{{ $role }}-{{ add1 $index }}.{{ $domain }}:
{{- include "catena.port" $role -}}
{{- end -}}
{{- end -}}

{{/* Not empty if the cluster has certificates. */}}
{{- define "catena.tls" -}}
{{- if or .Values.tls.secret .Values.tls.certManager.enabled }}true{{ end -}}
{{- end -}}

{{/* The backup store as the nodes and the CLI see it; empty if there is none. */}}
{{- define "catena.backupStore" -}}
{{ .Values.backup.claim | empty | ternary .Values.backup.store "/var/backups/catena" }}
{{- end -}}
