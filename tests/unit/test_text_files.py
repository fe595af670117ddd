"""A text file means the same in every encoding and with every line ending that editors write."""

import codecs
import json

import pytest

from raftkv.text_files import NotText, content_lines, decode_text, strip_json_comments

SAVED_AS = {
    "utf-8": lambda text: text.encode(),
    "utf-8 with a mark": lambda text: text.encode("utf-8-sig"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "powershell": lambda text: codecs.BOM_UTF16_LE + text.replace("\n", "\r\n").encode("utf-16-le"),
    "utf-16 big-endian": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "utf-16 without a mark": lambda text: text.encode("utf-16-le"),
    "utf-32": lambda text: text.encode("utf-32"),
}


@pytest.fixture(params=SAVED_AS)
def saved(request):
    return SAVED_AS[request.param]


def test_text_is_the_same_however_it_was_saved(saved):
    text = 'name = "Zürich 🙂"\n\nlast\n'
    assert decode_text(saved(text)) == text


def test_a_legacy_code_page_is_rejected_with_its_line():
    with pytest.raises(NotText, match="line 2 is not valid UTF-8"):
        decode_text("a\nZürich\n".encode("cp1252"))


def test_content_lines_skip_comments_and_keep_their_numbers():
    assert content_lines("# note\n\n  one#1 \n\t# note\ntwo") == [(3, "one#1"), (5, "two")]


def test_json_comments_are_removed_but_not_from_strings():
    text = '# note\n{"url": "http://h/#\\"/*", /* two\nlines */ "n": 1} // end'
    stripped = strip_json_comments(text)
    assert json.loads(stripped) == {"url": 'http://h/#"/*', "n": 1}
    assert stripped.index('"n"') == text.index('"n"')
