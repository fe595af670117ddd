"""A bounded model checker for elections and membership changes, which drives the real consensus core.

The simulation samples long histories, and can miss a bug that needs several rare events in a row. This
package visits every state within small bounds instead. The search is breadth first, so a counterexample is a
shortest one. `tests/README.md` states the bounds.

    member.py    one member as an immutable value, and how the real `Core` reacts to its inputs
    steps.py     the steps of a cluster: elections, partial replication, crashes and changes
    search.py    the search, the safety and liveness properties, and the counterexample

    .venv/bin/python -m tests.exhaustive --voters 3 --learners 1 --terms 2 --changes 2
"""
