"""Tests of etcd's API against etcd's own server and clients."""
