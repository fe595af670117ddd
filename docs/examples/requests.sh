# shellcheck shell=dash
# Functions for requests that survive a node failure. They need curl 7.76 and jq. Usage: . ./requests.sh
api=${api:-http://127.0.0.1:8400/v1}
uri() { jq -rn --arg name "$1" '$name | @uri'; }

# Returns 0 if the piped response meets the jq condition, 1 if it does not, and 2 if there is none.
holds() { case $(jq "$1") in true) ;; false) return 1 ;; *) return 2 ;; esac; }

# Succeeds only if a node has responded, because a proxy's own page can have status 200.
attempt() {
  local headers code=0
  headers=$(mktemp)
  curl -s --fail-with-body --connect-timeout 3 --max-time 40 -H 'Raftkv-Route: forward' -D "$headers" "$@" &&
    grep -qi '^raftkv-served-by:' "$headers" || code=1
  rm "$headers"
  return $code
}

# Fails if the body is in a file that can't be read. Some versions of curl would send an empty body instead.
has_body() {
  local word option=''
  for word; do
    case $word in -d@*) option=-d word=${word#-d} ;; esac
    case "$option $word" in
      *' @-') ;;
      '-d @'* | '--data @'* | '--data-binary @'* | '--json @'*)
        [ -r "${word#@}" ] || { printf 'cannot read %s\n' "${word#@}" >&2; return 1; } ;;
    esac
    case $word in -d | --data | --data-binary | --json) option=$word ;; *) option='' ;; esac
  done
}

# Retries for a minute, also after a dropped connection, which `curl --retry` does not.
# A body from a pipe is sent only once, because a retry would find it empty. To retry it, pass a file.
ask() {
  local word reply deadline=$(($(date +%s) + 60))
  has_body "$@" || return 2
  for word; do
    case $word in - | . | *@- | -*T[-.] | */dev/stdin | */dev/fd/* | */proc/self/fd/*) deadline=0 ;; esac
  done
  until reply=$(attempt "$@"); do
    case $(printf %s "$reply" | jq -r 'select(.retryable == false or .code == "lock_held").code' 2>/dev/null) in
      precondition_failed | lock_held | lock_lost | lease_not_found) return 1 ;;
      '') [ "$(date +%s)" -lt "$deadline" ] && sleep 1 && continue ;;
    esac
    printf 'request failed, but may have been applied: %s\n' "${reply:-no response}" >&2
    return 2
  done
  printf '%s\n' "$reply"
}

# The idempotency key makes a retried write happen once.
send() { ask -H "Idempotency-Key: $(openssl rand -hex 16)" -H 'Content-Type: application/json' "$@"; }
