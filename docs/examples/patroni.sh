#!/bin/bash
# Runs two PostgreSQL instances under Patroni, kills the primary, and shows that the standby takes over.
#
# On Debian, install the packages postgresql and patroni. Run `raftkv up --detach` and then this script in
# an empty directory, as a user other than root. The failover takes about 30 seconds.
set -euo pipefail

programs=(/usr/lib/postgresql/*/bin)
# The client tries both instances, and selects the primary.
database='postgresql://postgres:secret@127.0.0.1:5401,127.0.0.1:5402/postgres?target_session_attrs=read-write'

start() {
    cat > "db$1.yml" <<END
scope: trial
name: db$1
etcd3:
  hosts: [127.0.0.1:8400, 127.0.0.1:8410, 127.0.0.1:8420]
restapi:
  listen: 127.0.0.1:800$1
  connect_address: 127.0.0.1:800$1
bootstrap:
  dcs:
    synchronous_mode: true
postgresql:
  listen: 127.0.0.1:540$1
  connect_address: 127.0.0.1:540$1
  data_dir: db$1
  bin_dir: ${programs[-1]}
  pgpass: db$1.pgpass
  authentication:
    superuser: {username: postgres, password: secret}
    replication: {username: replicator, password: secret}
  parameters: {unix_socket_directories: .}
END
    patroni "db$1.yml" > "db$1.log" 2>&1 &
}

# Stopping Patroni also stops its PostgreSQL.
trap 'jobs -pr | xargs -r kill; wait' EXIT

start 1
primary=$!
until curl -fs -o /dev/null http://127.0.0.1:8001/primary; do sleep 1; done
start 2
until curl -fs -o /dev/null http://127.0.0.1:8002/synchronous; do sleep 1; done
patronictl -c db1.yml list
psql "$database" -qc "CREATE TABLE notes AS SELECT 'kept' AS note"

kill -9 "$primary" "$(head -n 1 db1/postmaster.pid)"
until psql "$database" -qc "CREATE TABLE writable ()" 2> /dev/null; do sleep 1; done
psql "$database" -qc "INSERT INTO notes VALUES ('new')"
psql "$database" -qAtc "SELECT note FROM notes"
