# Peers get a network of their own, so that clients still reach a node that is cut off from it.
services:
  init:
    command: init peer1 peer2 peer3 --dir /data
  node1:
    environment: {RAFTKV_ID: "1", RAFTKV_MEMBERS: "peer1,peer2,peer3"}
    networks: {default: {}, peers: {aliases: [peer1]}}
    dns: 127.0.0.1
  node2:
    environment: {RAFTKV_ID: "2", RAFTKV_MEMBERS: "peer1,peer2,peer3"}
    networks: {default: {}, peers: {aliases: [peer2]}}
    dns: 127.0.0.1
  node3:
    environment: {RAFTKV_ID: "3", RAFTKV_MEMBERS: "peer1,peer2,peer3"}
    networks: {default: {}, peers: {aliases: [peer3]}}
    dns: 127.0.0.1

networks:
  peers: {internal: true}
