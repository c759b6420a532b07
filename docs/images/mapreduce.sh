#!/usr/bin/env bash
# Makes mapreduce.png: one job has failed, and another one is in its map phase. Needs Chromium and Node.js.
# Usage: cargo build -p mapreduce-example && docs/images/mapreduce.sh [light|dark] [FILE]
set -euo pipefail
cd "$(dirname "$0")/../.."
mr=${CARGO_TARGET_DIR:-target}/debug/mapreduce-example
# The picture shows this name.
data=$(mktemp -d /tmp/XXX)
trap 'kill -9 $(jobs -p) 2>/dev/null || true; wait 2>/dev/null; rm -rf "$data"' EXIT

cluster=1=127.0.0.1:7361
"$mr" generate "$data/text" --files 48 --bytes 4000000
"$mr" generate "$data/logs" --files 3
"$mr" coordinator --id 1 --cluster $cluster --data "$data/node" --init --http 127.0.0.1:8361 &

# This job fails, because an input disappears before a worker reads it.
"$mr" submit --cluster $cluster --job top-n --arg n=10 --input "$data/logs" --output "$data/top" --failures 2
logs=("$data"/logs/*)
rm "${logs[2]}"

"$mr" submit --cluster $cluster --job word-count --input "$data/text" --output "$data/counts"
for _ in 1 2; do
  "$mr" worker --cluster $cluster --slots 2 &
done
node docs/images/live-page.mjs http://127.0.0.1:8361/ "(3[4-9]|4.) done" "${1:-light}" "${2:-docs/images/mapreduce.png}"
