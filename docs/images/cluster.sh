#!/usr/bin/env bash
# Makes cluster.png: five nodes under load, after one of them was killed. Needs Chromium and Node.js.
# Usage: cargo build --release -p kv-example && docs/images/cluster.sh [dark|light] [FILE]
set -euo pipefail
cd "$(dirname "$0")/../.."
kv=${CARGO_TARGET_DIR:-target}/release/kv-example
data=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$data"' EXIT

cluster=1=127.0.0.1:7161,2=127.0.0.1:7162,3=127.0.0.1:7163,4=127.0.0.1:7164,5=127.0.0.1:7165
for id in 1 2 3 4 5; do
  RUST_LOG=error "$kv" node --id $id --cluster $cluster --data "$data/$id" --init --http 127.0.0.1:816$id \
    --snapshot-log-bytes 4000000 &
  last=$!
done
"$kv" put --cluster $cluster greeting hello
"$kv" transfer --cluster $cluster --to 1
"$kv" bench --cluster $cluster --clients 32 --seconds 60 >/dev/null &
{ sleep 26 && kill -9 "$last"; } &
node docs/images/live-page.mjs http://127.0.0.1:8161/ "Connection refused" "${1:-dark}" "${2:-docs/images/cluster.png}"
