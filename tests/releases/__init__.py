"""The release gate: programs of the latest release keep working, and the data of every release opens.

    history.py       the list of releases, and how to run one from git history
    surface.py       collects the public surface of a build; `deployments.py`: that of its chart and image
    workload/        runs the same requests, commands and calls on two builds, and describes the results
    comparison.py    the rule for comparing both: only additions are allowed; `removals.py` has the exceptions
    stored_data.py   makes a release store data with every feature that it has
    stored_values.py the same with values in the store; `replicated_objects.py`: with a `Replica`
    record.py        records a release's surface and data in `tests/golden/releases/<commit>/`
    archives.py      extracts and checks the recorded data

The recordings are committed, so the tests that read them need no git history. Never edit a recording to make
a test pass: it describes what users already depend on.

"Today" is the working tree. `TODAY_COMMIT=COMMIT` puts that commit in its place, in all tests that run
today's code as a process. That shows whether they would have found a break, and which commit brought it.
"""
