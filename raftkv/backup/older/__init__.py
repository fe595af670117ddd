"""The store format of the first release, which a cluster keeps writing while that release may be a member.

format_1.py       the one index that takes the place of the catalogues
format_1_log.py   the log, which has no register for its newest range
"""
