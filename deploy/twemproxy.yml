# Spreads keys over two raftkv clusters. See docs/DEPLOYMENT.md for what that gives up.
#
#   nutcracker -c deploy/twemproxy.yml -a 127.0.0.1 -o /dev/stderr -p /tmp/nutcracker.pid
raftkv:
  listen: 127.0.0.1:22121
  redis: true
  # Changing these three settings, or a server's name or weight, strands keys on the wrong cluster.
  hash: murmur
  distribution: ketama
  hash_tag: "{}"
  # Ejecting a cluster would send its keys to another one, which does not have their values.
  auto_eject_hosts: false
  # In milliseconds. Keep it above the nodes' client.request_timeout_ms.
  timeout: 7000
  # With more connections, a client's pipelined commands could run out of order.
  server_connections: 1
  # One password for the proxy's clients and for all clusters. Clusters on other hosts need it.
  # Set it before you listen on another address: a cluster on this machine sees only local clients.
  # redis_auth: PASSWORD
  # ADDRESS:PORT:WEIGHT NAME, one line per cluster. Use the address of the cluster's load balancer
  # (see haproxy.cfg), because twemproxy cannot fail over between nodes.
  servers:
    - 127.0.0.1:6379:1 cluster1
    - 127.0.0.1:6380:1 cluster2
