#!/usr/bin/env python3
"""Runs abusive, unprivileged clients against a cluster: `siege.py --minutes 10` (see --help)."""

import installed  # noqa: F401  # switches to .venv if needed

from tests.campaigns.siege import main

if __name__ == "__main__":
    main()
