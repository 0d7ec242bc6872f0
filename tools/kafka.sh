#!/usr/bin/env bash
# Put the jars of Kafka's broker, tools, Connect and Streams into .cache/kafka, and those of Debezium,
# Flink and MirrorMaker into folders with these names, unless they are there. Maven downloads them
# from Maven Central.
# tools/NAME/sha256sums lists every jar: after a change of tools/NAME/pom.xml, write it with
# `tools/kafka.sh --write-sums NAME`.
set -euo pipefail
cd "$(dirname "$0")/.."

sums_of_jars() { (cd ".cache/$1" 2>/dev/null && LC_ALL=C && sha256sum -- *.jar) 2>/dev/null; }

download() {
  command -v mvn >/dev/null || {
    echo "Maven is needed to download the jars of $1: apt-get install maven" >&2
    exit 1
  }
  rm -rf ".cache/$1"
  mvn --batch-mode --quiet -Dstyle.color=never --strict-checksums --file "tools/$1/pom.xml" \
    dependency:copy-dependencies -DincludeScope=runtime -DoutputDirectory="$PWD/.cache/$1" >&2
}

if [ "${1:-}" = --write-sums ]; then
  name=${2:-kafka}
  download "$name"
  sums_of_jars "$name" >"tools/$name/sha256sums"
  exit 0
fi
for name in kafka debezium flink mirrormaker; do
  sums=tools/$name/sha256sums
  sums_of_jars "$name" | cmp --silent - "$sums" && continue
  download "$name"
  if ! sums_of_jars "$name" | diff "$sums" - >&2; then
    echo "the jars in .cache/$name are not those that $sums lists" >&2
    exit 1
  fi
done
