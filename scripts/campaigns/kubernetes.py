#!/usr/bin/env python3
"""Tests the Helm chart on a real Kubernetes cluster: `scripts/campaigns/kubernetes.py walk` (see --help)."""

import sys

import installed  # noqa: F401  # switches to .venv if needed

from tests.campaigns.kubernetes import main
from tests.kubernetes.machines import Failed

if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failed as failed:
        sys.exit(str(failed))
