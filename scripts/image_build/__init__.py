"""How raftkv's container image is made, by `python -m scripts.image_build`: see scripts/image.

No program of the image runs while it is made, so any machine builds it for amd64 and arm64 alike:

debian.py       Debian's packages, unpacked. Their install scripts don't run: `finish` does what nodes need
python.py       Python's packages for that machine, raftkv itself, and the bytecode of all
sbom.py         the list of what is in it
archive.py      all of it as an image that Docker and every registry take

Two builds of one commit are the same, byte by byte.
"""
