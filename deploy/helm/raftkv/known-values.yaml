# The keys that templates/_values.tpl accepts. A key can name the check for its value.
# "*" stands for all other keys, which values.schema.json or Kubernetes checks.
"*":
global: parent
enabled: parent
image: {repository: text, tag: text, digest: digest, pullPolicy, pullSecrets}
commonLabels: &labels {"*", app.kubernetes.io/name: fixed, app.kubernetes.io/instance: fixed}
podLabels: *labels
persistence: {size: size, storageClass: text}
service: {type, annotations}
serviceMonitor:
  enabled: switch
  interval:
  proxyNamespaces:
  labels: *labels
resources: &resources
  claims:
  limits: &amounts {"*", memory: size, ephemeral-storage: size}
  requests: *amounts
backup: {enabled: switch, schedule, existingClaim: text, file: text, options, resources: *resources}
continuousBackup: {"*", size: size, resources: *resources}
# A test compares these with docs/CONFIGURATION.md.
settings:
  auth: {password_file, protected_mode: switch, recovery_password_file}
  client: {always_primary, cluster_view, debug_commands, drain_ms: drain, idle_timeout_ms,
    notify_keyspace_events, read_mode, redirect, request_timeout_ms, unavailable_error,
    unix_socket, unix_socket_permissions: text}
  cluster: {leader_priority, name: text, readmit}
  discovery: {dns, size}
  http: {allowed_hosts}
  limits: {cache_keys, large_command_memory, max_client_buffers, max_clients, max_memory}
  listen: {client, http, peer}
  log: {file, format, level}
  raft: {election_timeout_ms, heartbeat_ms, lease}
  scripts: {max_effects, max_memory, time_limit_ms}
  storage: {compare_interval_ms, scrub_interval_ms, segment_bytes, snapshot_log_bytes, sync}
  tls: {ca_file, cert_file, certificate_login, client, client_certificates, http, key_file, peer}
  tracing: {endpoint, sample_ratio}
  upgrade: {hold}
