name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write # for the release and its files
  packages: write # for the image and the chart

jobs:
  test:
    uses: ./.github/workflows/test.yml

  release:
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # scripts/release needs root on Debian 12, and runs the image that it has built.
    container:
      image: buildpack-deps:bookworm
      options: --privileged --init
      volumes: [/tmp]
    env:
      IMAGE_REGISTRY: ${{ vars.IMAGE_REGISTRY }}
      # The checkout belongs to the runner's user, not to root.
      GIT_CONFIG_COUNT: 1
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: azure/setup-helm@v4
      - run: scripts/publish build
      - run: scripts/publish upload
        env:
          GH_TOKEN: ${{ github.token }}
