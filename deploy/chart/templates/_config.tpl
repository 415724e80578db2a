{{/*
The config file of a role, as YAML, without the keys that depend on a count. A change of this
restarts the role's pods. It takes the root context and the role.
*/}}
{{- define "catena.config" -}}
{{- $ := first . -}}
{{- $role := last . -}}
{{- $any := $.Values.ipv6 | ternary "[::]" "0.0.0.0" -}}
cluster_id: {{ include "catena.clusterId" $ | quote }}
# Below the volume's root, which Catena's user does not own.
dir: /var/lib/catena/{{ $role }}
listen: "{{ $any }}:{{ include "catena.port" $role }}"
http: "{{ $any }}:{{ include "catena.port" $role | add1 }}"
{{- if include "catena.tls" $ }}
tls: {{ $.Values.tls.mode | quote }}
auth: {{ $.Values.tls.auth | quote }}
tls_dir: /etc/catena-tls
{{- else }}
auth: "off"
{{- end }}
{{- if eq $role "master" }}
bootstrap: true
auto_join: true
{{- else }}
{{- if $.Values.redis.enabled }}
resp_listen: "{{ $any }}:6379"
{{- end }}
{{- if $.Values.etcd.enabled }}
etcd_listen: "{{ $any }}:2379"
{{- end }}
{{- with include "catena.backupStore" $ }}
backup_store: {{ quote . }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Refuses values that would install, but give a cluster that is open by accident, or does not work. */}}
{{- define "catena.check" -}}
{{- if not (or (include "catena.tls" .) .Values.open) -}}
{{- $why := "without certificates, every pod that reaches the cluster has full access" -}}
{{- fail (printf "%s: set tls.certManager.enabled=true or tls.secret, or accept that with open=true" $why) -}}
{{- end -}}
{{- if and .Values.tls.secret .Values.tls.certManager.enabled -}}
{{- fail "tls.secret and tls.certManager.enabled are both set: keep one of them" -}}
{{- end -}}
{{- if and .Values.tls.secret (not .Values.clusterId) -}}
{{- fail "tls.secret needs clusterId: set it to the ID that `catena cert ca` was given" -}}
{{- end -}}
{{- if and .Values.backup.store .Values.backup.claim -}}
{{- fail "backup.store and backup.claim are both set: keep one of them" -}}
{{- end -}}
{{- if gt (int (dig "config" "replicas" 3 .Values.masters)) (int .Values.nodes.count) -}}
{{- $fix := "raise it, or lower the number of copies" -}}
{{- fail (printf "nodes.count is less than masters.config.replicas: %s" $fix) -}}
{{- end -}}
{{- $name := printf "%s-master" (include "catena.name" .) -}}
{{- with lookup "v1" "ConfigMap" .Release.Namespace $name -}}
{{- $id := regexFind "[0-9a-f]{32}" (regexFind "cluster_id = .*" (get .data "master.toml")) -}}
{{- if ne $id (include "catena.clusterId" $) -}}
{{- fail (printf "the ID of a cluster cannot change: set clusterId to %s" $id) -}}
{{- end -}}
{{- end -}}
{{- end -}}
