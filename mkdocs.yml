# The documentation as a site: `scripts/docs build` makes build/site, with no network.
site_name: raftkv
site_description: A distributed, strongly consistent key-value store with a plain HTTP API and etcd compatibility
docs_dir: docs
site_dir: build/site
use_directory_urls: false # so that the pages can be read from the disk

theme:
  name: material
  font: false # the system's own: nothing is fetched, when it is built or read
  features:
    - navigation.sections
    - navigation.top
    - toc.integrate # a second sidebar would take the room that commands need
    - content.code.copy
    - search.suggest
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      toggle: {icon: material/brightness-7, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      toggle: {icon: material/brightness-4, name: Light}

hooks:
  - scripts/generate/reference_docs/first_page.py
  - scripts/generate/reference_docs/admonitions.py
extra_css: [site.css]

plugins:
  - search:
      separator: '[\s\-,:;!?()\[\]"`]+|\.(?=\s|$)' # Otherwise "mTLS" would not find "(mTLS)".

markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

validation:
  nav: {omitted_files: warn, not_found: warn, absolute_links: warn}
  links: {not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn}

# Pages go by their own titles, and each section starts with those that most users need.
# `scripts/docs write` generates docs/contents.md from this list.
nav:
  - Overview: index.md
  - All pages: contents.md
  - Getting started:
      - installing.md
      - tutorial.md
      - concepts.md
      - faq.md
      - compare.md
  - User guide:
      - http.md
      - client.md
      - coordination.md
      - console.md
      - Build applications:
          - recipes.md
          - queues.md
          - queues-http.md
          - client-production.md
          - client-testing.md
          - long-running-commands.md
          - javascript.md
          - http-tools.md
          - embedded.md
          - objects.md
      - Manage data:
          - copy-rename-undo.md
          - import-export.md
          - sync-from-git.md
      - console-proxy.md
  - Deployment:
      - production.md
      - kubernetes.md
      - security.md
      - backup-and-restore.md
      - ceph.md
      - production-checklist.md
      - Planning:
          - sizing.md
          - failover.md
          - sites.md
          - load-balancers.md
      - Other deployment methods:
          - running.md
          - containers.md
      - Security:
          - tokens.md
          - external-authentication.md
          - teams.md
          - audit-logging.md
          - encryption.md
      - Storage:
          - s3.md
          - backup-stores.md
          - values-in-store.md
  - Operations:
      - monitoring.md
      - troubleshooting.md
      - membership.md
      - upgrading.md
      - disaster-recovery.md
      - Maintenance:
          - systemd-maintenance.md
          - kubernetes-maintenance.md
          - credential-rotation.md
          - logging.md
      - Runbooks:
          - operations.md
          - recovery-systemd.md
          - recovery-kubernetes.md
          - recovery-manual.md
          - restore.md
  - etcd compatibility:
      - etcd.md
      - moving-from-etcd.md
      - replacing-etcd.md
      - patroni.md
      - kubernetes-on-raftkv.md
      - etcd-differences.md
  - Reference:
      - guarantees.md
      - api.md
      - cli.md
      - client-reference.md
      - configuration.md
      - limits.md
      - monitoring-reference.md
      - glossary.md
      - Details for users:
          - installing-reference.md
          - http-reference.md
          - client-behavior.md
          - coordination-reference.md
          - queues-reference.md
          - objects-reference.md
          - copy-rename-undo-reference.md
          - import-export-reference.md
          - console-reference.md
      - Details for operators:
          - deployment-reference.md
          - cluster-reference.md
          - security-reference.md
          - teams-reference.md
          - backup-reference.md
          - ceph-reference.md
          - recovery-reference.md
          - compatibility.md
          - older-releases.md
  - Performance:
      - benchmarks.md
      - load-testing.md
  - Internals:
      - architecture.md
      - pysyncobj.md
      - testing.md
