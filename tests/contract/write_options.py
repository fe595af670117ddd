"""Makes each kind of write with given options."""

from raftkv.system.clock import deadline_in


async def write(node, command):
    return (await node.service.write(command, deadline=deadline_in(60))).result
