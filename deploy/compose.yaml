# Three nodes on one machine, without TLS: docker compose -f deploy/compose.yaml up --wait
# Other services reach them at node-1:7400 to node-3:7400, and clients of Kafka at port 9092.
name: quorumlog

x-settings: &settings
  QUORUMLOG_LISTEN: 0.0.0.0:7400
  QUORUMLOG_STREAM_PORT: "7401"
  QUORUMLOG_HTTP: 0.0.0.0:7480
  # The console needs the JSON API. Its port is published only on the loopback of the host.
  QUORUMLOG_HTTP_API: "on"
  QUORUMLOG_KAFKA: 0.0.0.0:9092
  QUORUMLOG_JOIN: node-1:7946,node-2:7946,node-3:7946
  # Only three empty volumes form a cluster. A node that has lost its own joins the other two.
  QUORUMLOG_BOOTSTRAP_EXPECT: "3"
  # Each node sizes its buffers by this. Without it, a node follows its mem_limit.
  QUORUMLOG_MEMORY_BYTES: "1073741824"
  # For `docker compose exec node-1 quorumlog ...`.
  QUORUMLOG_SERVER: node-1:7400,node-2:7400,node-3:7400

# No node depends on another, because none is healthy before a majority runs.
x-node: &node
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  environment: *settings
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 262144
  # Readiness, for `up --wait` and `depends_on`. Compose does not restart an unhealthy container.
  healthcheck:
    test:
      - CMD
      - python
      - -c
      - >-
        import http.client as h; c = h.HTTPConnection('127.0.0.1', 7480);
        c.request('GET', '/readyz'); raise SystemExit(c.getresponse().status != 200)
    interval: 5s
    timeout: 5s
    start_period: 60s

services:
  node-1:
    <<: *node
    command: [serve, --name, node-1, --advertise, "node-1:7400"]
    ports: ["127.0.0.1:7480:7480"]
    volumes: ["node-1:/var/lib/quorumlog"]
  node-2:
    <<: *node
    command: [serve, --name, node-2, --advertise, "node-2:7400"]
    ports: ["127.0.0.1:7481:7480"]
    volumes: ["node-2:/var/lib/quorumlog"]
  node-3:
    <<: *node
    command: [serve, --name, node-3, --advertise, "node-3:7400"]
    ports: ["127.0.0.1:7482:7480"]
    volumes: ["node-3:/var/lib/quorumlog"]

volumes:
  node-1:
  node-2:
  node-3:
