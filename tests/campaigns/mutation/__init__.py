"""Mutation testing: plants one small bug at a time, and reports those that no test notices.

    functions.py  changes the code of a function in the running process, to plant a mutant or probes
    mutants.py    the kinds of mutants, and a sample of them
    runner.py     finds out which probes each test fires, and runs tests in forked processes
    __main__.py   the command

mutmut's own runner tries a mutant with every test that calls the mutated function, which for `kv/` is nearly
the whole suite. This one runs only the tests that reach the mutated statement, the most promising first, and
stops at the first failure.

A mutant exists only in the memory of one process, so no file is ever changed. For the same reason, tests that
start other processes, such as the simulation, cannot catch it. The score is therefore a lower bound.

Code outside of functions has no mutants. mutmut also skips decorated functions such as properties.
"""
