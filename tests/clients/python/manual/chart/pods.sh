# Shell functions that treat local servers as the Helm chart treats its pods. The arguments are the three route ports.
chart=$(dirname "${BASH_SOURCE[0]}")
route_ports=("$@")
export ADMIN_PASSWORD=admin-secret APP_PASSWORD=app-secret

# The image has the server under this name only.
mkdir -p image
ln -sf "$NATTERJACK_SERVER" image/nats-server

# pod NUMBER CLIENT_PORT ROUTE_PORT MONITOR_PORT: starts a server. Only addresses and paths differ from the rendered file.
pod() {
  mkdir -p "pod$1"
  local edits=(-e "s|\"port\": 4222|\"port\": $2|; s|\"port\": 6222|\"port\": $3|; s|: 8222|: $4|")
  edits+=(-e "s|\"/data|\"pod$1/data|; s|\"/var/run/nats|\"pod$1|")
  for number in 0 1 2; do
    edits+=(-e "s|nats-$number.nats-headless:6222|127.0.0.1:${route_ports[number]}|")
  done
  sed "${edits[@]}" "$chart/nats.conf" >"pod$1/nats.conf"
  SERVER_NAME=nats-$1 image/nats-server --config "pod$1/nats.conf" &
}

# probes MONITOR_PORT: the startup, readiness and liveness probes.
probes() {
  for query in "" "?js-server-only=true" "?js-enabled-only=true"; do
    curl -fsS -A kube-probe/1.33 "http://127.0.0.1:$1/healthz$query" || return
  done
}

# reload NUMBER: what the reloader sidecar does.
reload() {
  kill -HUP "$(cat "pod$1/nats.pid")"
}

# pre_stop NUMBER: the preStop hook, after which the server must exit by itself.
pre_stop() {
  local pid
  pid=$(cat "pod$1/nats.pid") && image/nats-server "-sl=ldm=pod$1/nats.pid" && wait "$pid"
}
