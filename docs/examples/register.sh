#!/bin/sh
# Keeps a key registered under a lease until it is stopped. Usage: sh register.sh KEY VALUE
api=${api:-http://127.0.0.1:8400/v1}
lease=1$(openssl rand -hex 7)
condition='If-None-Match:'
key=$(jq -rn --arg name "$1" '$name | @uri')

# Prints a status only if a node has responded.
request() {
  curl -sS --max-time 3 -o /dev/null -D - -H 'Raftkv-Route: forward' "$@" |
    awk '/^HTTP/ { code = $2 } tolower($1) == "raftkv-served-by:" { print code }'
}
trap 'request -X DELETE "$api/leases/$lease" >/dev/null; exit 0' INT TERM

# Only the first write is unconditional, so this takes over from an old instance but never from a newer one.
while true; do
  if [ "$(request -X POST "$api/leases/$lease/keepalive")" = 404 ]; then
    request -d "{\"id\": \"$lease\", \"ttl\": \"10s\"}" "$api/leases" >/dev/null
  fi
  code=$(request -X PUT -H "$condition" --data-raw "$2" "$api/kv?key=$key&lease=$lease")
  case $code in
    200 | 201 | 412) condition='If-None-Match: *' ;;
    *) echo "cannot register $1: ${code:-no response from a node}" >&2 ;;
  esac
  sleep 2
done
