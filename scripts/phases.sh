# shellcheck shell=bash
# `phase NAME COMMAND…` runs the command, and reports how long it took.
phase() {
    local TIMEFORMAT="phase: $1: %0R s (CPU: %0U s user, %0S s system)"
    shift
    time "$@"
}
