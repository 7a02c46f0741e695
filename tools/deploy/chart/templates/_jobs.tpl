{{- /*
The pod template of a job that runs `clustrio cluster VERB`. It takes a dict with `root` (the chart's
context), `verb` and `args`. With `waitForCluster`, the job first waits until the cluster has
formed.
*/ -}}
{{- define "clustrio.jobPodTemplate" -}}
{{- $verb := .verb }}
{{- $user := ternary "backup" "admin" (eq $verb "backup") }}
{{- with .root }}
{{- $tls := include "clustrio.tlsSecretName" . }}
{{- $target := list (print .Release.Name "-nodes:6379") }}
{{- if $tls }}
{{- $target = concat (list "--tls" "--cacert=/etc/clustrio/ca.crt" (print "--sni=" (include "clustrio.serviceHost" .))) $target }}
{{- end }}
{{- $usesBucket := ne $verb "shape" -}}
metadata:
  labels: {{ merge (include "clustrio.labels" . | fromYaml) .Values.podLabels | toJson }}
spec:
  {{- include "clustrio.commonPodSpec" . | nindent 2 }}
  serviceAccountName: {{ and $usesBucket (or .Values.backup.serviceAccountName .Values.serviceAccount.name) | default .Release.Name | quote }}
  restartPolicy: Never
  {{- if $.waitForCluster }}
  initContainers:
    - name: wait
      {{- include "clustrio.jobContainer" (list . $user) | nindent 6 }}
      command: [sh, -c, "until clustrio cluster shape {{ join " " $target }} --wait; do sleep 2; done"]
  {{- end }}
  containers:
    - name: {{ $verb }}
      {{- include "clustrio.jobContainer" (list . $user) | nindent 6 }}
      {{- if and $usesBucket .Values.backup.existingSecret }}
      envFrom: [{secretRef: {name: {{ quote .Values.backup.existingSecret }}}}]
      {{- end }}
      command: {{ concat (list "clustrio" "cluster" $verb) $target | toJson }}
      args: {{ toJson $.args }}
  volumes:
    - {name: scratch, emptyDir: {}}
    # A job only gets its own password, and no private key.
    - name: credentials
      projected:
        sources:
          - secret:
              name: {{ include "clustrio.secretName" . | quote }}
              items: [{key: {{ $user }}-password, path: password}]
          {{- with $tls }}
          - secret:
              name: {{ quote . }}
              items: [{key: ca.crt, path: ca.crt}]
          {{- end }}
{{- end }}
{{- end }}

{{- /* Settings shared by the containers of jobs. It takes a list: the chart's context and a user. */ -}}
{{- define "clustrio.jobContainer" -}}
{{ include "clustrio.commonContainerSpec" (first .) }}
env:
  - {name: CLUSTRIO_USER, value: {{ last . }}}
  - {name: CLUSTRIO_PASSWORD_FILE, value: /etc/clustrio/password}
resources: {{ toJson (first .).Values.jobResources }}
volumeMounts:
  - {name: scratch, mountPath: /tmp}
  - {name: credentials, mountPath: /etc/clustrio}
{{- end }}
