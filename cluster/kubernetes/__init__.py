"""`raftkv kubernetes recover`: repairs the cluster in a StatefulSet of the Helm chart.

    plan.py         decides what to do from the state of the volumes and the backups. Start here
    procedure.py    carries a plan out, in an order that is safe to interrupt
    record.py       the progress record, which also decides between overlapping runs
    helper_pods.py  the temporary pods of a run
    pod_watcher.py  reads the state of pods, and waits for it to change
    workload.py     the StatefulSet, and the objects that the command creates beside it
    kubectl.py      runs kubectl
    agent.py        runs in a pod, where it examines data and calls the other commands
    volume.py       the files that the agent keeps on a member's volume

The StatefulSet is never changed. Scaling it to zero would be undone by a GitOps controller, would conflict
with Helm's next upgrade, and would delete the volumes under `whenScaled: Delete`. Instead, a *helper* pod
mounts a member's volume on the same machine, and places a *hold* there: a file that keeps the node from
starting. A hold lasts however often the pod is recreated or the manifests are applied.

A quorum recovery and a restore both create a single-member cluster on one volume, the *seed*. From then on,
the other members are simply lost members of that cluster. So a run never replays the steps of an interrupted
one. It plans from what it finds, which also covers a second failure in between.
"""
