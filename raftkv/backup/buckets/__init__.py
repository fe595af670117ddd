"""The places that can hold a store, behind one blocking interface of names and bytes.

bucket.py      the interface, and wrappers that add one behaviour each
timeouts.py    how long a request may take, and whether its failure concerns one object or the store
progress.py    tells a slow read from a blocked one
urls.py        opens the bucket that a URL names
directory.py   file://, a directory that all members can write
rados.py       rados://, a pool of Ceph
s3.py          s3://, a bucket of S3 or of a compatible server
encrypted.py   encryption for an untrusted store
"""
