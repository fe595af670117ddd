#!/bin/bash
# Runs a Kubernetes API server on raftkv, creates a ConfigMap, and reads it after killing the raftkv leader.
#
# It needs kube-apiserver and kubectl, which conda-forge has as kubernetes-server and kubernetes-client.
# Run `raftkv up --detach`, and then this script in the same directory.
set -euo pipefail

openssl genrsa -out accounts.pem 2048
echo 'secret,admin,admin,system:masters' > tokens.csv
kube-apiserver --etcd-servers http://127.0.0.1:8400,http://127.0.0.1:8410,http://127.0.0.1:8420 \
    --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --service-cluster-ip-range 10.96.0.0/16 \
    --cert-dir . --token-auth-file tokens.csv \
    --service-account-issuer https://kubernetes.default.svc --service-account-key-file accounts.pem \
    --service-account-signing-key-file accounts.pem > apiserver.log 2>&1 &
trap 'kill $!' EXIT

kubectl() {
    command kubectl --server https://127.0.0.1:6443 --certificate-authority apiserver.crt --token secret "$@"
}

until kubectl get --raw /readyz &> /dev/null; do sleep 1; done
kubectl create configmap greeting --from-literal text=hello
raftkv kv list --prefix /registry/configmaps/default
kill -9 "$(cat raftkv-data/leader.pid)"
kubectl get configmap greeting -o 'jsonpath={.data.text}'
