apiVersion: v2
name: catena
description: A distributed key-value store built on chain replication
type: application
version: 0.7.0
appVersion: 0.7.0
# For ordinals that start at 1, the label with a pod's index, and the sleep before a stop.
kubeVersion: ">=1.30.0-0"
