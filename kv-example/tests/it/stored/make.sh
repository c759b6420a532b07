#!/bin/sh
# Usage: make.sh PROGRAM FOLDER
# Runs a node of kv-example until it has stored every kind of data. Then copies its data directory,
# a backup, its keys as `scan --json` prints them, and the ETags of some keys to FOLDER.
set -eu
kv=$1 folder=$2
cluster=1=127.0.0.1:7171 http=127.0.0.1:7172
work=$(mktemp -d)
node='' other='' client=''
trap 'kill -9 $node $other $client 2>/dev/null || true; wait; rm -r "$work"' EXIT

once() {
  curl -sS -H "Idempotency-Key: $1" -X "$2" "http://$http$3" -d "$4"
}

# $1 is the first part of the keys.
store() {
  "$kv" put --cluster $cluster "$1/text" 'one line'
  "$kv" put --cluster $cluster "$1/text" "$(printf 'two\nlines')"
  "$kv" put --cluster $cluster "$1/deleted" ''
  "$kv" delete --cluster $cluster "$1/deleted"
  "$kv" put --cluster $cluster "$1/again" 'deleted'
  "$kv" delete --cluster $cluster "$1/again"
  "$kv" put --cluster $cluster "$1/again" 'created again'
  "$kv" txn --cluster $cluster --if "$1/text=2" --put "$1/more=ä" --delete "$1/none"
  lease=$("$kv" lease grant --cluster $cluster --ttl 86400)
  "$kv" put --cluster $cluster --lease "$lease" "$1/tied" "to lease $lease"
  "$kv" lease keep-alive --cluster $cluster "$lease"
  ended=$("$kv" lease grant --cluster $cluster --ttl 86400)
  "$kv" put --cluster $cluster --lease "$ended" "$1/ended" ''
  "$kv" lease revoke --cluster $cluster "$ended"
  once "$1 put" PUT "/v1/kv/$1%2Fonce" 'written once'
  once "$1 delete" DELETE "/v1/kv/$1%2Fmore" ''
  once "$1 transaction" POST /v1/transactions '{"conditions": [{"key": "none", "version": 7}], "writes": []}'
  "$kv" node --id 2 --cluster $cluster --listen 127.0.0.1:7173 --data "$work/$1" --join >"$work/$1.out" &
  other=$!
  until grep -q added "$work/$1.out"; do sleep 0.1; done
  "$kv" add --cluster $cluster --id 2 --address 127.0.0.1:7173
  "$kv" remove --cluster $cluster --id 2
  kill -9 $other
}

"$kv" node --id 1 --cluster $cluster --data "$work/node" --init --http $http >"$work/out" &
node=$!
until grep -q ready "$work/out"; do sleep 0.1; done
# This client is killed, so its session stays open.
"$kv" bench --cluster $cluster --sessions --clients 1 --keys 3 --values 8 --reads 95 &
client=$!
until "$kv" scan --cluster $cluster | grep -q .; do :; done
kill -9 $client
store snapshot
"$kv" snapshot --cluster $cluster
store log
"$kv" scan --cluster $cluster --json >"$work/scan.jsonl"
for key in snapshot%2Ftext snapshot%2Fagain log%2Fagain; do
  curl -sSI "http://$http/v1/kv/$key" | tr -d '\r' | sed -n "s/^etag:/$key/p"
done >"$work/etags"
"$kv" backup --data "$work/node" --to "$work/backup"
kill -9 $node
# The directory now also contains the former identity of the cluster.
"$kv" recover --yes --data "$work/node" --members $cluster

mkdir -p "$folder"
cp -r "$work/node" "$work/backup" "$work/scan.jsonl" "$work/etags" "$folder"
# The node creates this file again.
rm -f "$folder/node/reserve"
# Each log file ends with many zeroes. A few of them are enough.
perl -0777 -pi -e 's/\0+\z/"\0" x 64/e' "$folder"/node/log/*.log
