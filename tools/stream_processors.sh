#!/usr/bin/env bash
# Install Quix Streams and Faust, which tests run, into .cache/stream-processors. Each gets an
# environment of its own, because it pins its own version of a Kafka client. Needs Python 3.11.
set -euo pipefail
cd "$(dirname "$0")/.."

# install NAME REQUIREMENT...
install() {
  local environment=.cache/stream-processors/$1
  shift
  # Tests look for this file, so that they never use an incomplete environment.
  local installed=$environment/installed
  [ "$(cat "$installed" 2>/dev/null)" = "$*" ] && return
  python3.11 -m venv --clear "$environment"
  "$environment/bin/pip" install --quiet --disable-pip-version-check "$@"
  echo "$*" >"$installed"
}

install quix quixstreams==3.28.1
# Faust allows aiokafka 0.15, but cannot import it.
install faust faust-streaming==0.15.3 aiokafka==0.14.0
