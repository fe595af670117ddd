"""A seeded campaign in which an operator makes mistakes while recovering from a loss of quorum.

plan.py            the steps of each seed
deployments.py     carries them out on emulated pods, or on systemd hosts
oracle.py          writes keys between the steps, and checks what happens to them
test_campaign.py   runs the seeds, and shows that they find known bugs

The nodes are real processes, so a seed repeats the steps but not their timing.

`raftkv kubernetes recover` has too many steps to interrupt each one on real processes:

simulation.py                Kubernetes and the nodes in memory, and the properties that must hold there
test_kubernetes_command.py   kills the command at every step, runs two at once, and reapplies the manifests
"""
