"""The commands of `raftkv`. `cluster/cli.py` lists them, and most are in the module of their name.

A command parses its options, calls the client or another package of `cluster/`, and prints the result. Its
docstring and its epilog are its `--help`. Imports take much of a short command's time, so a module imports
only what its commands use, and this file imports nothing.

These modules are shared between commands:

    group.py, guesses.py    command groups, and answers to what users of etcdctl or Consul type
    connection.py           the client and its options
    failures.py             the report of a failed request
    store.py                both of these for commands that open a backup store
    exit_codes.py           what each exit code means
    confirmation.py         prompts and `--yes`
    output.py               text, tables and JSON
    user_command.py         what `lock`, `elect` and `queue work` need to run a program
    duration.py, value.py, member_list.py       types of options and arguments
    progress.py, transfers.py, long_work.py     progress of many keys, of one value, and of a node's work
"""
