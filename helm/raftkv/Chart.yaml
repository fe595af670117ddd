apiVersion: v2
name: raftkv
description: A durable, linearizable, Raft-replicated key-value store with a plain HTTP API
type: application
version: 0.12.0
# The image's tag if image.tag is empty. scripts/generate/chart.py copies both versions from pyproject.toml.
appVersion: "0.12.0"
kubeVersion: ">=1.25.0-0"
keywords: [raft, key-value, database, consensus]
# icon.svg, written by scripts/generate/chart.py
icon: data:image/svg+xml;base64,PHN2ZyB4bWxucz0iaHR0cDovL3d3dy53My5vcmcvMjAwMC9zdmciIHZpZXdCb3g9IjAgMCA2NCA2NCIgZmlsbD0ibm9uZSIgc3Ryb2tlPSIjMDA3OTZiIiBzdHJva2Utd2lkdGg9IjUiPjxwYXRoIGQ9Ik0zMiAxNSAxNSA0N2gzNHoiLz48ZyBmaWxsPSIjZmZmIj48Y2lyY2xlIGN4PSIxNSIgY3k9IjQ3IiByPSI4Ii8+PGNpcmNsZSBjeD0iNDkiIGN5PSI0NyIgcj0iOCIvPjwvZz48Y2lyY2xlIGN4PSIzMiIgY3k9IjE1IiByPSI5IiBmaWxsPSIjMDA3OTZiIi8+PC9zdmc+Cg==
annotations:
  artifacthub.io/category: database
  artifacthub.io/license: MIT
  artifacthub.io/images: |
    - name: raftkv
      image: raftkv:0.12.0
      platforms: [linux/amd64, linux/arm64]
