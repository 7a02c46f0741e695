{{- /* Validation that values.schema.json can't express, or can't report with a clear error. */ -}}
{{- $values := .Values }}
{{- $fullname := include "clustrio.fullname" . }}

{{- if not (regexMatch "^[a-z][a-z0-9-]{0,43}$" $fullname) }}
{{- fail (printf "the name %s must start with a letter, contain only lowercase letters, digits and hyphens, and be at most 44 characters long: choose another release name or alias, or set fullnameOverride" $fullname) }}
{{- end }}

{{- if not $values.image.repository }}
{{- fail "image.repository is missing: build tools/deploy/Dockerfile, and push it to your registry" }}
{{- end }}

{{- $memory := $values.resources | default dict | dig "limits" "memory" "" | toString }}
{{- $memoryBytes := include "clustrio.quantityToBytes" $memory | int64 }}
{{- if lt $memoryBytes 128000000 }}
{{- fail "resources.limits.memory must be 128Mi or more, specified in Mi or Gi, because maxmemory is derived from it" }}
{{- end }}

{{- if and $values.persistence.enabled (lt (include "clustrio.quantityToBytes" $values.persistence.size | int64) (mul 3 $memoryBytes)) }}
{{- fail (printf "persistence.size (%s) must be at least three times resources.limits.memory (%s), or rewriting the AOF would fill the volume: the Kubernetes guide explains how to enlarge volumes" $values.persistence.size $memory) }}
{{- end }}

{{- if and $values.durable (not $values.persistence.enabled) }}
{{- fail "durable needs persistence.enabled: durable shards store their writes on disk" }}
{{- end }}

{{- if and $values.durable (lt (int $values.replicas) (ternary 2 1 (eq (int $values.shards) 1))) }}
{{- fail "durable needs replicas=1 or more, and 2 for a single shard, to survive the loss of a pod" }}
{{- end }}

{{- if and (or $values.backup.schedule $values.backup.destination) (not (regexMatch "^(s3|gs|az)://." $values.backup.destination)) }}
{{- fail "backup.destination must be s3://BUCKET/PATH, gs://... or az://..." }}
{{- end }}

{{- if and $values.restore.from (not (regexMatch "^(s3|gs|az)://." $values.restore.from)) }}
{{- fail "restore.from must be s3://BUCKET/PATH, gs://... or az://..." }}
{{- end }}

{{- if and $values.tls.existingSecret $values.tls.issuerRef }}
{{- fail "set either tls.existingSecret or tls.issuerRef, but not both" }}
{{- else if and $values.tls.issuerRef (not $values.tls.issuerRef.name) }}
{{- fail "tls.issuerRef.name is missing" }}
{{- end }}

{{- if ne (empty $values.extensions.existingConfigMap) (empty $values.extensions.files) }}
{{- fail "extensions needs both existingConfigMap and files, the list of its keys to load" }}
{{- end }}

{{- if and $values.prometheusRule.enabled (not $values.serviceMonitor.enabled) }}
{{- fail "prometheusRule needs serviceMonitor.enabled, which collects the metrics for the alerts" }}
{{- end }}

{{- if hasKey $values.users "admin" }}
{{- fail "users.admin cannot be changed, because the chart's jobs depend on it" }}
{{- end }}
{{- range $name, $rules := include "clustrio.aclRules" . | fromYaml }}
{{- if regexMatch `(?i)(^| )([>#]|(nopass|reset|resetpass)( |$))` $rules }}
{{- fail (printf "users.%s must only contain permissions: its password is the key %s-password of the Secret" $name $name) }}
{{- end }}
{{- end }}

{{- $instead := dict "cluster-shards" "shards" "cluster-replicas" "replicas" "cluster-durable" "durable" "appendonly" "persistence.enabled" "user" "users" "aclfile" "users" "cluster-await-restore" "restore.from" }}
{{- range list "requirepass" "requirepass-file" "masterauth" "primaryauth" "cluster-secret" "cluster-secret-file" }}
{{- $_ := set $instead . "existingSecret" }}
{{- end }}
{{- range list "tls-port" "tls-cluster" "tls-replication" "tls-http" "tls-cert-file" "tls-key-file" "tls-ca-cert-file" }}
{{- $_ := set $instead . "tls.existingSecret" }}
{{- end }}
{{- $own := list "tls-auth-clients" "cluster-secret-scope" "cluster-announce-hostname" "port" "http-port" "cluster-port" "dir" "cluster-enabled" "cluster-join" "cluster-machine" "availability-zone" "cluster-announce-ip" "cluster-announce-human-nodename" }}
{{- range $name, $_ := $values.config }}
{{- if hasKey $instead (lower $name) }}
{{- fail (printf "config.%s is set by the chart: use the value %s instead" $name (get $instead (lower $name))) }}
{{- else if has (lower $name) $own }}
{{- fail (printf "config.%s is set by the chart, and cannot be changed" $name) }}
{{- end }}
{{- end }}

{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace $fullname }}

{{- /* A parent chart may create the Secret together with the cluster. */}}
{{- $needsSecretNow := and $values.existingSecret (or .Chart.IsRoot $installed) }}
{{- /* `lookup` returns nothing under `helm template`, so skip this check unless the namespace's default ServiceAccount is visible. */}}
{{- if and $needsSecretNow (lookup "v1" "ServiceAccount" .Release.Namespace "default") }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace $values.existingSecret).data | default dict }}
{{- range include "clustrio.secretKeys" . | splitList " " }}
{{- if not (get $data .) }}
{{- fail (printf "existingSecret: there is no Secret %s with the key %s" $values.existingSecret .) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Helm would replace a renamed cluster with an empty one. The path of the templates identifies a dependency. */}}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
{{- $isSameRelease := eq (dig "labels" "app.kubernetes.io/instance" "" .metadata) $.Release.Name }}
{{- $isSameChart := eq (dig "annotations" "clustrio/templates" "" .metadata) $.Template.BasePath }}
{{- $hasSameNames := and (eq .metadata.name $fullname) (eq (dig "labels" "app.kubernetes.io/name" "" .metadata) (include "clustrio.name" $)) }}
{{- if and $isSameRelease $isSameChart (not $hasSameNames) }}
{{- fail (printf "the cluster %s cannot be renamed: restore the previous nameOverride and fullnameOverride, or install a new release with restore.from" .metadata.name) }}
{{- end }}
{{- end }}

{{- with $installed }}
{{- $before := dig "metadata" "annotations" "clustrio/storage" "" . }}
{{- if and $before (ne $before (include "clustrio.immutableSettings" $)) }}
{{- fail (printf "durable, persistence and whether TLS is on cannot be changed after installation (currently %s): install a new release with restore.from, or see the Kubernetes guide for how to enlarge volumes" $before) }}
{{- end }}
{{- end }}
