apiVersion: v2
name: clustrio
description: A Redis-compatible cluster that forms, repairs and resizes itself, without an operator
type: application
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.27.0-0"
keywords: [cache, cluster, redis, valkey]
