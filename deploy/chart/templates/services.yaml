{{- range $role := list "master" "node" }}
---
# Gives each pod its name. Pods must find each other before they can be ready.
apiVersion: v1
kind: Service
metadata: {{- include "catena.metadata" (list $ $role $role) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "catena.selector" (list $ $role) | nindent 4 }}
  ports:
    - {name: grpc, port: {{ include "catena.port" $role }}, appProtocol: tcp}
    - {name: http, port: {{ include "catena.port" $role | add1 }}, appProtocol: tcp}
{{- end }}
---
# The first contact of Catena's own clients, which then connect to the pods; and the web console.
apiVersion: v1
kind: Service
metadata: {{- include "catena.metadata" (list . "node" "") | nindent 2 }}
spec:
  selector: {{- include "catena.selector" (list . "node") | nindent 4 }}
  ports:
    # Not only gRPC: a service mesh must also pass TLS and Catena's own protocol.
    - {name: grpc, port: 7401, appProtocol: tcp}
    - {name: http, port: 7402, appProtocol: tcp}
{{- range $name, $port := dict "redis" 6379 "etcd" 2379 }}
{{- $listener := get $.Values $name }}
{{- if $listener.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "catena.metadata" (list $ "node" $name) | nindent 2 }}
  annotations: {{ toJson $listener.service.annotations }}
spec:
  type: {{ $listener.service.type }}
  selector: {{- include "catena.selector" (list $ "node") | nindent 4 }}
  ports:
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}, appProtocol: tcp}
{{- end }}
{{- end }}
