import sys

from tests.releases.history import RELEASES
from tests.releases.own_tests import PARTS, run

releases = {release.commit: release for release in RELEASES}
if len(sys.argv) < 3 or sys.argv[1] not in releases:
    sys.exit(f"expected one of {', '.join(releases)}, and then a test file or one of {', '.join(PARTS)}")
sys.exit(run(releases[sys.argv[1]], *sys.argv[2:]))
