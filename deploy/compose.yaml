# A room of four nodes on one machine, and one address in front of it:
#
#     docker compose -f deploy/compose.yaml up --build
#     key=$(docker compose -f deploy/compose.yaml exec n1 meshd key show --api)
#     curl -s -u ":$key" http://127.0.0.1:8080/chain -d '{"prompt": "The capital of France is", "max_tokens": 8}'
#     docker compose -f deploy/compose.yaml kill n3
#
# Four nodes on one machine show how a room behaves; they do not make it faster.
name: meshd

x-node: &node
  image: meshd # the service `key` builds it: Compose refuses several builds of one tag
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 45s # it drains first
  mem_limit: 2g # what a node measures as its capacity
  depends_on:
    key:
      condition: service_completed_successfully

x-settings: &settings
  MESHD_MODEL: smollm2-135m
  MESHD_MESH_KEY: /room/mesh.key
  MESHD_CAPACITY_MB: "220" # about half of the model each: four nodes hold it twice
  MESHD_THREADS: "1" # four nodes share these cores
  MESHD_JOIN: n1:8091,n2:8091 # its own name among them does no harm

services:
  # The mesh key, made once, kept in a volume that the nodes can only read.
  key:
    image: meshd
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    pull_policy: build # no registry has this image
    user: root # a fresh volume is root's
    entrypoint: ["sh", "-c"]
    command: ["[ -f /room/mesh.key ] || meshd key new --mesh-key /room/mesh.key; chown -R meshd /room"]
    volumes: ["room:/room"]

  n1:
    <<: *node
    environment: { <<: *settings, MESHD_NAME: n1 }
    volumes: ["room:/room:ro", "n1:/var/lib/meshd"]

  n2:
    <<: *node
    environment: { <<: *settings, MESHD_NAME: n2 }
    volumes: ["room:/room:ro", "n2:/var/lib/meshd"]

  n3:
    <<: *node
    environment: { <<: *settings, MESHD_NAME: n3 }
    volumes: ["room:/room:ro", "n3:/var/lib/meshd"]

  n4:
    <<: *node
    environment: { <<: *settings, MESHD_NAME: n4 }
    volumes: ["room:/room:ro", "n4:/var/lib/meshd"]

  balancer:
    image: haproxy:3.0
    restart: unless-stopped
    depends_on: [n1, n2, n3, n4]
    ports: ["127.0.0.1:8080:8080"]
    volumes: ["./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro"]

volumes:
  room:
  n1:
  n2:
  n3:
  n4:
