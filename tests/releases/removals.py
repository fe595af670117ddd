"""The exceptions to the promise that a program of the latest release keeps working."""

# What has been removed or changed on purpose, as patterns for the differences in the surface. Each comes with
# words that its upgrade step in the changelog contains. A new release empties this.
DELIBERATE = {
    r"(?i)snapshots.kept": "`--snapshots-kept`",
    r"(?i)snapshots.age.seconds.max": "`--snapshots-age-seconds-max`",
    r"(--|RAFTKV_|Node > )(?i:rejoin)": "`--rejoin`",
    r"(--|RAFTKV_|Node > |config\.)(?i:workers)": "`--workers`",
    r"(status -o json|GET /v1/status) > .* > \.workers": "the field `workers`",
    r"^metrics > .* > raftkv_worker(s|s_cpu_seconds|_restarts) is gone": "`raftkv_workers`",
    r"^commands > raftkv restore is gone": "`raftkv restore`",
    r"^(commands > raftkv|output >) snapshot (verify|drill|download) ": "`snapshot verify`",
    r"snapshot prune .*--age-seconds": "`snapshot prune --age-seconds`",
    r"^commands > raftkv backup create > .*--store-id": "`backup create --store-id`",
    r"parameters > header Raftkv-Snapshot-Format is gone": "`Raftkv-Snapshot-Format`",
    r"^client > Client > \.(forget|key_of|led_by|numbered|open_stream|route|session) is": "`open_stream`",
    r"^client > Queue > \.races_lost is gone": "`Queue.races_lost`",
    r"defaults > attempts_max > was 'an object', is '10'": "`attempts_max=None`",
    r"^chart > accepts > \.restore\.until": "`restore.until`",
    r"^commands > raftkv serve > defaults > --auth VALUE > was 'off'": "`--auth off`",
    r"^commands > raftkv quota set > defaults > --keep-others > was 'false'": "add `--replace`",
    r"^commands > raftkv (backup|cluster) \w+ > defaults > --strict > was 'false'": "as with `--strict`",
    r"^commands > raftkv kv export > defaults > --prefix VALUE > was ''": "an empty `--prefix`",
    r"^openapi > POST /v1/kv/\{key\} > body > .* is gone": "`change_key_by_query`",
    r"^embedding > HookWarning is gone": "`HookWarning` is removed",
    r"^rendered > (backups|restore) > .* > startupProbe > httpGet > path > .* is '/livez'": "startup probe",
}
