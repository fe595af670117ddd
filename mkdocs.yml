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
# `scripts/docs write` generates docs/README.md from this list.
nav:
  - Overview: README.md
  - Getting started:
      - getting-started/install.md
      - getting-started/tutorial.md
      - getting-started/concepts.md
      - getting-started/faq.md
      - getting-started/comparison.md
  - User guide:
      - guide/http-api.md
      - guide/command-line.md
      - guide/python-client.md
      - guide/watches-leases-locks.md
      - guide/web-console.md
      - Build applications:
          - guide/recipes.md
          - guide/work-queues.md
          - guide/client-in-production.md
          - guide/other-languages.md
          - guide/embed-in-python.md
          - guide/replicated-objects.md
      - Manage data:
          - guide/copy-rename-undo.md
          - guide/import-export.md
  - Deployment:
      - deploy/systemd.md
      - deploy/kubernetes-helm.md
      - deploy/tls-and-tokens.md
      - deploy/backup-and-restore.md
      - deploy/automatic-restore.md
      - deploy/ceph.md
      - deploy/production-checklist.md
      - Planning:
          - deploy/sizing.md
          - deploy/high-availability.md
          - deploy/load-balancers.md
      - Other deployment methods:
          - deploy/run-manually.md
          - deploy/docker.md
      - Security:
          - deploy/tokens-and-roles.md
          - deploy/oidc-and-etcd-users.md
          - deploy/multi-tenancy.md
          - deploy/audit-logging.md
          - deploy/encryption.md
      - Storage:
          - deploy/s3.md
          - deploy/mirror-or-migrate-store.md
          - deploy/tiered-storage.md
  - Operations:
      - operate/monitoring.md
      - operate/troubleshooting.md
      - operate/membership.md
      - operate/upgrade.md
      - operate/disaster-recovery.md
      - Maintenance:
          - operate/systemd-maintenance.md
          - operate/kubernetes-maintenance.md
          - operate/credential-rotation.md
      - Runbooks:
          - operations.md
          - operate/recovery-systemd.md
          - operate/recovery-kubernetes.md
  - etcd compatibility:
      - etcd/compatibility.md
      - etcd/migrate.md
      - etcd/patroni-and-kubernetes.md
  - Reference:
      - reference/guarantees.md
      - reference/http-api.md
      - reference/command-line.md
      - reference/python-client.md
      - reference/configuration.md
      - reference/limits.md
      - reference/monitoring.md
      - Details for users:
          - reference/http-api-behavior.md
          - reference/python-client-behavior.md
          - reference/watches-leases-locks.md
          - reference/work-queues.md
          - reference/replicated-objects.md
          - reference/import-export.md
      - Details for operators:
          - reference/cluster.md
          - reference/security.md
          - reference/backup.md
          - reference/ceph.md
  - Performance:
      - performance/benchmarks.md
      - performance/load-testing.md
  - Internals:
      - internals/architecture.md
      - internals/pysyncobj.md
      - internals/testing.md
