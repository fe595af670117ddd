"""The commands that read and write keys.

kv.py           `raftkv kv`: get, put, del, list and the other commands that must start fast
edit.py         `kv edit` and `kv diff`
copy.py         `kv cp` and `kv mv`; `copy_names.py` chooses their destinations
revert.py       `kv revert`; `undo.py` plans its `--undo`, and `revert_advice.py` helps to choose a revision
undo_command.py prints the command that undoes a bulk command; `interrupts.py` keeps it complete after Ctrl-C
reverting.py    previews a plan and `writing.py` writes it, for both kinds of revert and `kv import --prune`
watch.py        `raftkv watch`
export.py       `kv export`; `export_file.py` writes its output, and that of `backup export`
import_.py      the options of `kv import`; `import_file.py`, `import_prune.py` and `import_etcd.py` do the
                work. `import_dry_run.py` shows what would change, `import_capacity.py` whether it fits,
                and `import_checks.py` whether damaged input would do harm

`selection.py` and `retry_options.py` have shared options, and `key_completion.py` completes keys.
"""
