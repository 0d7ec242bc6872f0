#!/usr/bin/env bash
# Build the Kafka clients that tests run, into .cache/kafka-clients: those named as arguments, or all.
# Needs Go, npm, a C++ compiler and Python 3.11. If one cannot be built, this builds the others and
# fails: only its own tests are skipped.
set -uo pipefail
cd "$(dirname "$0")/.." || exit
built=$PWD/.cache/kafka-clients
mkdir -p "$built"

# Each function first removes its program, so that no test runs one from older sources.

franz_go() {
  rm -f "$built/kgo.test"
  go -C tests/support/franz_go test -c -vet=off -o "$built/kgo.test" github.com/twmb/franz-go/pkg/kgo
}

# Its tests. Confluent's package for Node has the sources of librdkafka 2.15.1. They take a minute
# to compile even without optimization, so a build of the same package is kept.
librdkafka() (
  package=@confluentinc/kafka-javascript@1.10.1
  target=$built/librdkafka
  grep -sqxF "$package" "$target/package" && exit
  rm -rf "$target"
  work=$(mktemp -d) || exit
  trap 'rm -rf "$work"' EXIT
  cd "$work" &&
    tar -xzf "$(npm pack --loglevel error --ignore-scripts "$package")" &&
    cd package/deps/librdkafka &&
    ./configure --no-download --disable-optimization --disable-debug-symbols \
      --disable-{ssl,gssapi,curl,zstd,lz4-ext} >/dev/null &&
    make --silent --jobs 2 libs &&
    make --silent --jobs 2 -C tests test-runner &&
    mkdir "$target" &&
    cp tests/test-runner src/librdkafka.so.1 src-cpp/librdkafka++.so.1 "$target" &&
    echo "$package" >"$target/package"
)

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

[ $# -gt 0 ] || set -- franz_go librdkafka go_clients kafkajs kafka_python_2
status=0
for client in "$@"; do
  "$client" >&2 || {
    echo "$client could not be built: its tests are skipped" >&2
    status=1
  }
done
exit "$status"
