"""A text file means the same in every encoding and with every line ending that editors write."""

import codecs
import json
import os
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftkv.access.secret import new_token
from raftkv.api.rest.keyspace.batch_lines import parse_lines
from raftkv.api.rest.keyspace.transaction_body import parse_transaction
from raftkv.client.credentials import read_token
from raftkv.client.environment import contexts_file, stored_contexts
from raftkv.config.limits import Limits
from raftkv.config.load import load
from raftkv.net.tls.contexts import client_context
from raftkv.net.tls.files import ApiFiles
from raftkv.system.text_files import NotText, content_lines, decode_text, name_of, strip_json_comments
from tests.support.certificates import Certificates
from tests.unit.system.saved_text import saved

__all__ = ["saved"]


def test_text_is_the_same_however_it_was_saved(saved):
    text = 'name = "Zürich 🙂"\n\nlast\n'
    assert decode_text(saved(text)) == text


@pytest.mark.parametrize("text", ["", "a", "é", "\n", "ab", "a€", "abc"])
def test_a_very_short_file_is_the_same_however_it_was_saved(saved, text):
    assert decode_text(saved(text)) == text


def test_a_code_page_is_rejected_with_its_line():
    with pytest.raises(NotText, match="line 2 is not valid UTF-8"):
        decode_text("a\nZürich\n".encode("cp1252"))


def test_content_lines_skip_comments_and_keep_their_numbers():
    assert content_lines("# note\n\n  one#1 \n\t# note\ntwo") == [(3, "one#1"), (5, "two")]


def test_json_comments_are_removed_but_not_from_strings():
    text = '# note\n{"url": "http://h/#\\"/*", /* two\nlines */ "n": 1} // end'
    stripped = strip_json_comments(text)
    assert json.loads(stripped) == {"url": 'http://h/#"/*', "n": 1}
    assert stripped.index('"n"') == text.index('"n"')


def test_a_node_reads_its_configuration_and_keys_however_they_were_saved(saved, tmp_path):
    token, key = new_token()[1], "ab" * 32
    settings = {"name": "n1", "data_dir": "/data", "auth": "tokens", "audit_file": str(tmp_path / "audit")}
    settings["member"] = ["n1=127.0.0.1:8401,http://127.0.0.1:8400"]
    for name, content in {
        "secret": key,
        "bootstrap_token": token,
        "backup_key": key,
        "audit_key": key,
    }.items():
        (tmp_path / name).write_bytes(saved(f"# Keep private\n\n{content}\n"))
        settings[f"{name}_file"] = str(tmp_path / name)
    text = "".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items())
    (tmp_path / "node.toml").write_bytes(saved(text))
    config = load({}, {}, config_file=tmp_path / "node.toml")
    assert (config.name, config.bootstrap_token) == ("n1", token)
    assert (config.backup_keys, config.audit_key) == ((bytes.fromhex(key),), key.encode())


def test_a_token_file_may_have_comments(saved, tmp_path):
    (tmp_path / "token").write_bytes(saved("# for the deploy job\n\nrkv_0_1\n"))
    assert read_token(tmp_path / "token") == "rkv_0_1"


def test_the_contexts_file_may_be_edited(saved, tmp_path):
    variables = {"XDG_CONFIG_HOME": str(tmp_path)}
    contexts_file(variables).parent.mkdir()
    contexts_file(variables).write_bytes(saved('// note\n{"current": "prod"}\n'))
    assert stored_contexts(variables).current == "prod"


def test_pem_files_load_however_they_were_saved(saved, tmp_path):
    certificates = Certificates(tmp_path)
    paths = [certificates.ca, *certificates.node("n1")]
    for path in paths:
        path.write_bytes(saved(path.read_text() + "\n# Issued in Zürich\n"))
    ca, cert, key = paths
    assert len(client_context(ca, cert, key).get_ca_certs()) == 1
    assert "n1.raftkv" in ApiFiles(cert, key, ca, ca).load().certificates[0].names


def test_a_client_reads_pem_files_from_pipes(tmp_path):
    certificates, pipes = Certificates(tmp_path), []
    with ExitStack() as stack:
        for path in (certificates.ca, *certificates.node("n1")):
            reader, writer = os.pipe()
            stack.callback(os.close, reader)
            os.write(writer, path.read_bytes())
            os.close(writer)
            pipes.append(Path(f"/dev/fd/{reader}"))
        assert len(client_context(*pipes).get_ca_certs()) == 1


def test_a_request_body_may_begin_with_a_byte_order_mark():
    line, transaction = b'{"key":"a","value":"1"}', b'{"success":[{"put":{"key":"a","value":"1"}}]}'
    assert parse_lines([codecs.BOM_UTF8 + line], Limits()) == parse_lines([line], Limits())
    assert parse_transaction(codecs.BOM_UTF8 + transaction, Limits()) == parse_transaction(
        transaction, Limits()
    )


def test_a_ceph_key_in_place_of_its_keyring_is_hidden_but_a_path_is_not() -> None:
    key = "AQ" + "bc/D+e" * 6 + "=="
    assert name_of(Path(key)) == name_of(Path(key).absolute()) == "[redacted]"
    assert name_of(Path("/etc/ceph/AQ.keyring")) == "/etc/ceph/AQ.keyring"
