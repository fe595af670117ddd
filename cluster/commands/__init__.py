"""The commands of `raftkv`. `cluster/cli.py` lists them, and most are in the module of their name.

A command parses its options, calls the client or another package of `cluster/`, and prints the result. Its
docstring and its epilog are its `--help`. Imports take much of a short command's time, so a module imports
only what its commands use, and no `__init__.py` imports anything.

    keys/           kv, watch, and import and export
    coordination/   lock, elect, lease and queue
    backups/        backup and snapshot
    members/        member, cluster and kubernetes
    access/         token, role, certs and context
    setup/          up, serve, init, etcd-config and completion
    diagnosis/      status, top, doctor, debug, probe and journal

These modules are shared between commands:

    group.py, guesses.py    command groups, and suggestions for commands from other stores
    connection.py           the client and its options
    failures.py             the report of a failed request
    retrying.py             `--retry-forever`
    exit_codes.py           what each exit code means
    arguments.py            numbers, durations and values
    confirmation.py         prompts and `--yes`
    output.py               text, tables and JSON
    wording.py              reports as a terminal shows them
    progress.py             counts and progress bars
"""
