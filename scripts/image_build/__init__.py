"""Builds raftkv's container image. scripts/image is the entry point.

The build runs no program from the image, so any machine can build for both amd64 and arm64.

debian.py       unpacks Debian's packages; `finish` stands in for their install scripts
python.py       installs the Python packages and raftkv, and compiles them to bytecode
sbom.py         lists the image's contents
archive.py      writes the image in a format that Docker and registries accept

The build is reproducible: two builds of one commit are identical.
"""
