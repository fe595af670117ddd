"""The watches of the console and of the JavaScript example, when their endpoint leads to another cluster."""

import json
import re
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

pytestmark = [
    pytest.mark.needs("node"),
    pytest.mark.parametrize(("second", "resumes"), [("blue", True), (None, True), ("green", False)]),
]


def run(program: str, second: str | None) -> list[str]:
    """Each watch delivers one change. The first is served by the cluster `blue`, the others by `second`."""
    fake = f"""let watches = 0;
        globalThis.fetch = async () => {{
            const cluster = watches++ ? {json.dumps(second)} : "blue";
            const headers = {{ "Raftkv-Served-By": "n1", ...(cluster && {{ "Raftkv-Cluster": cluster }}) }};
            const line = JSON.stringify({{ revision: watches, changes: [{{}}] }});
            return new Response(line + "\\n", {{ headers }});
        }};
        let changes = 0;
        const onChange = () => (console.log("change"), ++changes === 2 && process.exit());"""
    words = ["env", "RAFTKV_TOKEN_FILE=/dev/null", "node", "--input-type=module"]
    return subprocess.check_output(words, input=fake + program, text=True).splitlines()


def test_the_example_resumes_only_in_the_same_cluster(second: str | None, resumes: bool) -> None:
    program = (ROOT / "docs/examples/example.mjs").read_text().partition("const revision =")[0]
    program += """try { for await (const _ of watch("", 0)) onChange(); }
        catch (error) { console.log(error.message.split(";")[0]); }"""
    assert run(program, second) == ["change", "change" if resumes else "the cluster has changed"]


def test_the_console_reloads_only_in_another_cluster(second: str | None, resumes: bool) -> None:
    browser = """const location = { origin: "http://localhost", pathname: "/" };
        const sessionStorage = { getItem() {} }, document = new EventTarget();
        const parameter = (...pair) => pair, parsed = JSON.parse;
        Date.now = () => 0;"""
    module = re.sub(r"(?m)^import .*", "", (ROOT / "raftkv/api/console/api.js").read_text())
    view = """const load = () => (console.log("load"), 0), note = { replaceChildren() {} };
        await follow({}, new AbortController().signal, { load, onChange, note });"""
    assert run(browser + module + view, second) == [
        "load",
        "change",
        *([] if resumes else ["load"]),
        "change",
    ]
