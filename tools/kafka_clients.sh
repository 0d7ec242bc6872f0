#!/usr/bin/env bash
# Build the Kafka clients that tests run, into .cache/kafka-clients: those named as arguments, or all.
# Needs Go, npm and Python 3.11. If one cannot be built, this builds the others and fails: only its
# own tests are skipped.
set -uo pipefail
cd "$(dirname "$0")/.." || exit
built=$PWD/.cache/kafka-clients
mkdir -p "$built"

# Each function first removes its program, so that no test runs one from older sources.

franz_go() {
  rm -f "$built/kgo.test"
  go -C tests/support/franz_go test -c -vet=off -o "$built/kgo.test" github.com/twmb/franz-go/pkg/kgo
}

# sarama and kafka-go
go_clients() {
  rm -f "$built/go_clients"
  go -C tests/support/kafka_clients/go build -buildvcs=false -o "$built/go_clients" .
}

kafkajs() {
  rm -rf "$built/node_modules"
  cp tests/support/kafka_clients/node/package.json "$built" &&
    npm install --prefix "$built" --loglevel error --no-audit --no-fund --no-package-lock --ignore-scripts
}

# The release in Debian 12. It cannot be imported from Python 3.12 on, so it gets an environment of
# its own, whichever Python runs the tests.
kafka_python_2() {
  local environment=$built/kafka-python-2.0
  python3.11 -m venv --clear "$environment" &&
    "$environment/bin/pip" install --quiet --disable-pip-version-check kafka-python==2.0.2 &&
    return
  rm -rf "$environment"
  return 1
}

[ $# -gt 0 ] || set -- franz_go go_clients kafkajs kafka_python_2
status=0
for client in "$@"; do
  "$client" >&2 || {
    echo "$client could not be built: its tests are skipped" >&2
    status=1
  }
done
exit "$status"
