"""The commands that change who belongs to a cluster.

member.py          `raftkv member`: add, remove and replace members, and move leadership
reconcile.py       `member reconcile`, which makes the membership match a list
cluster.py         the group `raftkv cluster`
recover.py         `cluster recover`, after a majority is lost
kubernetes.py      `kubernetes recover`, which runs a whole recovery on pods
member_option.py   the `--member` option
"""
