# Spreads keys over two raftkv clusters. With twemproxy 0.5.0, you give up the following:
#
# - Transactions, leases, Pub/Sub, blocking commands, streams, field TTLs, RENAME, MSETNX, FCALL,
#   SCRIPT, SCAN, KEYS, SELECT, INFO and other unsupported commands close the connection.
# - MGET, MSET and DEL are not atomic. Other commands run on the first key's cluster, and give wrong
#   results without an error if another key belongs elsewhere. Keep such keys together with a hash
#   tag, as in {user1}:cart.
# - Clients must use RESP2 and send no library name; redis-py 8 needs protocol=2, driver_info=None.
#   rkv-cli cannot connect.
# - OOM or LOADING becomes a generic ERR for all commands in flight to that cluster, and such a
#   write may have been applied.
# - All clients and clusters share one password, without TLS.
# - Nothing moves keys when you add a cluster, and there is no consistent snapshot of all clusters.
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
