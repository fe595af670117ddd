"""Keys and values that every format must preserve."""

from hypothesis import strategies as st

from cluster.formats import (
    directory,
)
from raftkv.client.encoding import key_text

AWKWARD = [
    *"/ \t\r\n\"'\\$`#=,;:-.~\0\x85\u2028\ufeffaAé",
    *("..", "\r\n", "key", "value", "$base64", "<<", "null", "no", "007", "header", "kvs", ".git"),
    directory.MANIFEST,
    '# raftkv key: "x"',
]
TEXT = st.lists(st.sampled_from(AWKWARD), max_size=6).map("".join) | st.text(max_size=8)
BYTES = TEXT.map(str.encode) | st.binary(max_size=4)
DATA = st.dictionaries(BYTES.filter(bool).map(key_text), BYTES, max_size=6)
