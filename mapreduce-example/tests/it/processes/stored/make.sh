#!/bin/sh
# Usage: make.sh PROGRAM KV_EXAMPLE FOLDER
# Runs a coordinator until it has stored jobs in each state. Then copies its data directory, and its
# jobs as `status --json` prints them, to FOLDER. KV_EXAMPLE takes the snapshot.
set -eu
mr=$1 kv=$2 folder=$3
cluster=1=127.0.0.1:7171
work=/tmp/mapreduce-stored
mkdir $work $work/in
node='' worker='' jobs=''
trap 'kill -9 $node $worker 2>/dev/null || true; wait; rm -r $work' EXIT

submit() {
  printf 'one two\ntwo three\nthree four\n' >$work/in/text
  id=$("$mr" submit --cluster $cluster --json --job "$@" --input $work/in/text --split-bytes 8 --failures 2 |
    sed 's/.*"job":\([0-9]*\).*/\1/')
  jobs="$jobs $id"
}

until_status() {
  until "$mr" status --cluster $cluster --json "$id" | grep -q "$1"; do :; done
}

# $1 is the first part of the names of the output folders.
store() {
  submit word-count --output "$work/$1-failed"
  rm $work/in/text
  "$mr" worker --cluster $cluster --slots 1 &
  worker=$!
  until_status '"state":"failed"'
  submit top-n --arg n=2 --output "$work/$1-done"
  until_status '"state":"succeeded"'
  submit word-count --output "$work/$1-unfinished"
  until_status '"maps":{[^}]*"done":[1-9]'
  kill -9 $worker
  submit sort --output "$work/$1-cancelled"
  "$mr" cancel --cluster $cluster "$id"
}

"$mr" coordinator --id 1 --cluster $cluster --data $work/node --init >$work/out &
node=$!
until grep -q ready $work/out; do sleep 0.1; done
store snapshot
"$kv" snapshot --cluster $cluster
store log
for id in $jobs; do
  "$mr" status --cluster $cluster --json "$id"
done >$work/jobs.jsonl
kill -9 $node

mkdir -p "$folder"
cp -r $work/node $work/jobs.jsonl "$folder"
# The node creates this file again.
rm -f "$folder/node/reserve"
# Each log file ends with many zeroes. A few of them are enough.
perl -0777 -pi -e 's/\0+\z/"\0" x 64/e' "$folder"/node/log/*.log
