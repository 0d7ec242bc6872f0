#!/usr/bin/env bash
# Generate the protobuf code from the .proto files, with the one release of grpcio-tools that sets the
# lowest run-time versions we support (pyproject.toml). With --check: compare, change nothing.
set -euo pipefail
cd "$(dirname "$0")/.."
PYTHON="${PYTHON:-python3}"
release=1.76.0
generator=.cache/grpcio-tools-$release
if [ ! -e "$generator/complete" ]; then
  rm -rf "$generator"
  "$PYTHON" -m venv --without-pip "$generator"
  "$PYTHON" -m pip --python "$generator/bin/python" --disable-pip-version-check install --quiet --no-compile "grpcio-tools==$release"
  touch "$generator/complete"
fi
out=$(mktemp -d)
trap 'rm -rf "$out"' EXIT
"$generator/bin/python" -m grpc_tools.protoc \
  -I quorumlog/log/_pb/record.proto=api/_pb/record.proto \
  -I quorumlog/log/_pb/columns.proto=log/_pb/columns.proto \
  -I quorumlog/protocol/_pb=api/_pb -I quorumlog/server/metadata/_pb=src/quorumlog/server/metadata/_pb -I quorumlog/_shared/tables/_pb=src/quorumlog/_shared/tables/_pb \
  --python_out="$out" --pyi_out="$out" \
  api/_pb/{record,quorumlog,plain,peer,proglog,table,permissions,backup,quotas}.proto log/_pb/columns.proto \
  src/quorumlog/server/metadata/_pb/metadata.proto src/quorumlog/_shared/tables/_pb/stored.proto
status=0
for pair in log/_pb:log/_pb protocol/_pb:src/quorumlog/protocol/_pb server/metadata/_pb:src/quorumlog/server/metadata/_pb _shared/tables/_pb:src/quorumlog/_shared/tables/_pb; do
  for file in "$out/quorumlog/${pair%%:*}"/*; do
    target="${pair#*:}/$(basename "$file")"
    if [ "${1:-}" = --check ]; then
      cmp -s "$file" "$target" || { echo "$target is not what its .proto generates: run 'make proto'" >&2; status=1; }
    else
      cp "$file" "$target"
    fi
  done
done
exit $status
