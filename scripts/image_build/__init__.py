"""Builds raftkv's container image. scripts/image is the entry point.

The only program of the image that the build runs is Python, for mypyc and to compile bytecode, and always the
one for the host's architecture. So any machine with a cross compiler can build for both amd64 and arm64.

debian.py       unpacks Debian's packages; `finish` stands in for their install scripts
python.py       installs the Python packages and raftkv's compiled build, with their bytecode
sbom.py         lists the image's contents
archive.py      writes the image in a format that Docker and registries accept

The build is reproducible: two builds of one commit with the same gcc are identical.
"""
