#!/usr/bin/env bash
# Unpack the newest HAProxy of Debian into .cache/haproxy, for the tests of the manual's
# configurations. It needs a newer C library than a stable Debian has, so it gets its own libraries.
# Nothing is installed on the system.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$PWD/.cache/haproxy
[ ! -x "$target/bin/haproxy" ] || exit 0

# shellcheck disable=SC1091,SC2016
mirror=$(
  . /etc/os-release
  apt-get indextargets --no-release-info --format '$(REPO_URI)' "Release: $VERSION_CODENAME" | sed -n 1p
)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
chmod 755 "$work" # apt downloads as another user
mkdir -p "$work/lists/partial" "$work/archives/partial"
touch "$work/status"
for suite in unstable experimental; do
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main"
done >"$work/sources.list"
apt=(
  apt-get -qq -o Dir::Etc::SourceList="$work/sources.list" -o Dir::Etc::SourceParts=-
  -o Dir::State="$work" -o Dir::State::Status="$work/status" -o Dir::Cache="$work"
)
"${apt[@]}" update --error-on=any
"${apt[@]}" install --yes --download-only --no-install-recommends --target-release experimental \
  haproxy systemd-standalone-sysusers

rm -rf "$target"
mkdir -p "$target/bin"
for package in "$work"/archives/*.deb; do
  dpkg-deb --extract "$package" "$target"
done
libraries=$(dirname "$(find "$target/usr/lib" -name libc.so.6)")
cat >"$work/haproxy" <<END
#!/bin/sh
exec "$libraries"/ld-linux*.so.? --library-path "$libraries" "$target/usr/sbin/haproxy" "\$@"
END
install "$work/haproxy" "$target/bin/haproxy"
