"""The commands of the disaster recovery runbooks. Each kind of deployment has its own page."""

from tests.documentation.examples import Example, examples
from tests.documentation.walk import section

PAGES = {
    "With systemd": "docs/operate/recovery-systemd.md",
    "On Kubernetes": "docs/operate/recovery-kubernetes.md",
}


def steps(scenario: str, deployment: str) -> list[Example]:
    return list(examples(section(PAGES[deployment], scenario)))
