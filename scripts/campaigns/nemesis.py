#!/usr/bin/env python3
"""Injects faults into real nodes: `scripts/campaigns/nemesis.py --minutes 5 --seed 1` (see --help)."""

import installed  # noqa: F401  # switches to .venv if needed

from tests.campaigns.nemesis import main

if __name__ == "__main__":
    main()
