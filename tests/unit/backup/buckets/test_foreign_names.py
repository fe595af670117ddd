"""Another program may leave a file with any name in a store. `tests/fault/test_ceph.py` covers Ceph."""

import pytest

from raftkv.backup.buckets.directory import DirectoryBucket


@pytest.mark.needs("linux")
def test_a_listing_skips_names_that_are_not_utf_8(tmp_path) -> None:
    (tmp_path / "objects").mkdir()
    for name in ("a é", "a\udce9"):
        (tmp_path / "objects" / name).touch()

    assert DirectoryBucket(tmp_path).names("a") == ["a é"]
