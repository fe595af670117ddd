"""What a node and the client need from the operating system, apart from sockets and the data directory.

**The problem.** The obvious calls mislead. A container has less memory than its host reports, the monotonic
clock stops during a suspend, and editors save text in several encodings. Each module here hides one such
trap from the layers above, all of which may import it.

    build.py          whether this copy is compiled or interpreted
    cgroups.py        the memory limits of this process
    clock.py          deadlines, and a monotonic clock that keeps running during a suspend
    durations.py      parses and formats durations such as `30s` and `1h30m`
    etcd_directory.py recognizes etcd's data directory
    futures.py        bridges between callbacks, threads and coroutines
    phrases.py        counts with their nouns, such as `1 key` and `2 keys`
    supervisor.py     runs background jobs, and retries those that fail
    sync.py           makes files and their names durable
    text_files.py     reads text files in any Unicode encoding
    threads.py        threads that also work at exit and under gevent
    units.py          formats sizes for people to read
    watched_files.py  reloads files when they change
"""
