"""Scripts that need the project's packages import this module first.

If the running Python lacks them, the script is re-executed with the one in .venv, which is created if needed.
The subfolders have a link to this file, because Python looks for modules beside the script.
"""

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]

if importlib.util.find_spec("msgspec") is None:
    if subprocess.run([ROOT / "scripts" / "venv", "--dev"]).returncode:
        sys.exit(1)  # the reason was already printed
    python = str(ROOT / ".venv" / "bin" / "python")
    os.execv(python, [python, *sys.argv])
sys.path.insert(0, str(ROOT))
