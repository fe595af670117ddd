#!/bin/sh
# Runs the jobs of the queue shop/sms, and keeps running through outages. Usage: sh worker.sh
api=${api:-http://127.0.0.1:8400/v1}
headers=$(mktemp) && trap 'rm "$headers"' EXIT

# A proxy's own page can have status 200, so a success must have the Raftkv-Served-By header.
# If only a part of a job arrives in time, the retry allows longer for the download.
post() {
  key=$(openssl rand -hex 16) seconds=8
  until reply=$(curl -sS --fail-with-body --connect-timeout 2 --max-time "$seconds" -D "$headers" -d "$2" \
    -H 'Content-Type: application/json' -H 'Raftkv-Route: forward' -H "Idempotency-Key: $key" \
    "$api/queues/$1?queue=shop/sms$3") &&
    grep -qi '^raftkv-served-by:' "$headers"; do
    printf '%s failed: %.500s\n' "$1" "$reply" >&2
    case $reply in *'"lock_lost"'*) return ;; '{"job":{'*) seconds=25 ;; esac
    sleep 1
  done
}
field() { printf %s "$reply" | jq -j ".job // empty | $1"; }

# Replace `awk 1`, which prints its input, with the command that runs a job.
# The lease is not renewed, so `timeout` stops the command before the claim expires.
while true; do
  post claim '{"ttl": "50s", "wait": "5s", "protect_last_attempt": true}'
  claim=$(field '"&lease=\(.lease)&token=\(.token)"')
  [ -n "$claim" ] || continue
  if job=$(field '.base64 // (.value // error("the job is too large") | @base64)') &&
    printf %s "$job" | base64 -d | timeout 20 awk 1; then
    post complete '' "$claim"
  else
    post fail "{\"error\": \"exit code $?\"}" "$claim"
  fi
done
