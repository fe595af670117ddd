"""A member of a string enum means its value, although Python formats it as its name."""

from enum import Enum

from raftkv.embedded import Node

Name = Enum("Name", {"KEY": "shop/key", "LOCK": "lock", "QUEUE": "mail"}, type=str)


def test_a_member_of_an_enum_names_its_value(tmp_path):
    with Node(data_dir=tmp_path) as node:
        client = node.client
        client.put(Name.KEY, "value")
        assert client.get("shop/key").value == client.get(Name.KEY).value == b"value"
        client.queue(Name.QUEUE).put("job")
        assert [job.value for job in client.queue(Name.QUEUE).jobs()] == [b"job"]
        with client.lock(Name.LOCK) as lock, client.queue(Name.QUEUE).take() as job:
            client.put(Name.KEY, job.value, lock=lock)
            assert {item.key.partition("/")[0] for item in client.list("")} == {"lock", "mail", "shop"}
        client.delete(Name.KEY)
        assert [item.key for item in client.list("")] == ["mail/last"]
