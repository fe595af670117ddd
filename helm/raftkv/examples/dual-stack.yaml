# Dual-stack pods and Services, exposed through a Gateway.
ipFamilyPolicy: PreferDualStack
ipFamilies: [IPv6, IPv4]
gateway:
  enabled: true
  parentRefs:
    - {name: public, namespace: gateways}
  hostnames: [kv.example.org]
