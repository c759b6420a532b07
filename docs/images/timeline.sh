#!/usr/bin/env bash
# Makes timeline.png from a simulated run in which a node votes twice. Needs Chromium and pngquant.
set -euo pipefail
cd "$(dirname "$0")/../.."

cargo test -p raft-sim --test it steps_show_lost_data_between_two_votes -- --ignored
page=$(cd "${CARGO_TARGET_DIR:-target}/tmp" && pwd)/timeline-votes.html
image=docs/images/timeline.png

profile=$(mktemp -d)
trap 'rm -rf "$profile"' EXIT
options=(--headless --disable-gpu --disable-background-networking --disable-lcd-text --hide-scrollbars)
# Chromium refuses to run as root with its sandbox.
[ "$(id -u)" != 0 ] || options+=(--no-sandbox)
"${CHROMIUM:-chromium}" "${options[@]}" --user-data-dir="$profile" --window-size=1500,930 --screenshot="$image" "file://$page"
pngquant --force --nofs --strip --output "$image" "$image"

if [ "$(wc -c <"$image")" -ge 200000 ]; then
  echo "$image has 200 KB or more: choose a smaller window" >&2
  exit 1
fi
