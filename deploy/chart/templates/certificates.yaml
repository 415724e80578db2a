{{- if .Values.tls.certManager.enabled }}
{{- $name := include "catena.name" . }}
{{- $issuer := .Values.tls.certManager.issuerRef }}
{{- if not $issuer }}
{{- $issuer = dict "name" (printf "%s-ca" $name) }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {{- include "catena.metadata" (list . "tls" "self-signed") | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "catena.metadata" (list . "tls" "ca") | nindent 2 }}
spec:
  secretName: {{ $name }}-ca
  issuerRef: {name: {{ $name }}-self-signed}
  isCA: true
  commonName: Catena CA {{ include "catena.clusterId" . }}
  duration: 87600h
  # With a new key, the processes would distrust each other until all were renewed.
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {{- include "catena.metadata" (list . "tls" "ca") | nindent 2 }}
spec:
  ca: {secretName: {{ $name }}-ca}
{{- end }}

{{- /* The DNS names of each holder. Clients also reach a node through the Services. */}}
{{- $holders := dict "admin/root" list }}
{{- $shared := prepend .Values.tls.certManager.dnsNames "localhost" }}
{{- range $service := list $name (printf "%s-redis" $name) (printf "%s-etcd" $name) }}
{{- $short := printf "%s.%s" $service $.Release.Namespace }}
{{- $full := printf "%s.svc.%s" $short $.Values.clusterDomain }}
{{- $shared = concat $shared (list $service $short (printf "%s.svc" $short) $full) }}
{{- end }}
{{- range $role, $count := dict "master" .Values.masters.count "node" .Values.nodes.count }}
{{- range $index := until (int $count) }}
{{- $domain := include "catena.domain" (list $ $role) }}
{{- $own := printf "%s-%s-%d.%s" $name $role (add1 $index) $domain }}
{{- $hosts := prepend (eq $role "node" | ternary $shared list) $own }}
{{- $_ := set $holders (printf "%s/%d" $role (add1 $index)) $hosts }}
{{- end }}
{{- end }}

{{- range $holder, $hosts := $holders }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "catena.metadata" (list $ "tls" (replace "/" "-" $holder)) | nindent 2 }}
spec:
  secretName: {{ $name }}-{{ replace "/" "-" $holder }}
  issuerRef: {{ toJson $issuer }}
  commonName: {{ replace "/" "-" $holder }}
  uris: ["catena://{{ include "catena.clusterId" $ }}/{{ $holder }}"]
  {{- with $hosts }}
  dnsNames: {{- toYaml . | nindent 4 }}
  {{- end }}
  usages: [digital signature, client auth{{ if $hosts }}, server auth{{ end }}]
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
{{- end }}
{{- end }}
