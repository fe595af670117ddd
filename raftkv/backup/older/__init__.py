"""What a store holds for the sake of older releases.

format_1.py       the first release's index, which takes the place of the catalogues at protocol level 1
format_1_log.py   its log, which has no register for the newest range
markers.py        the registers that describe mirrors and moves
"""
