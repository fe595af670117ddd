"""Builds raftkv's wheels, and runs the compiled one.

backend.py      what pip and uv call to build a wheel; it compiles if RAFTKV_COMPILE=1 is set
environment.py  a cached virtual environment with the compiled wheel, for scripts/compiled
redirect.py     makes that environment import the wheel even if the checkout comes first in sys.path
"""
