name: soak

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  campaigns:
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: list
        shell: bash
        run: scripts/soak --list | jq -Rnr '"names=\([inputs])"' >>"$GITHUB_OUTPUT"

  # Each campaign has a job of its own, because together they would exceed the time limit of one.
  soak:
    needs: campaigns
    strategy:
      fail-fast: false
      matrix:
        campaign: ${{ fromJSON(needs.campaigns.outputs.names) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    # test.yml explains the container.
    container:
      image: buildpack-deps:bookworm
      options: --privileged --init
      volumes: [/tmp]
    env: # The checkout belongs to the runner's user, not to root.
      GIT_CONFIG_COUNT: 1
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # tests/releases runs the earlier releases from the history
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: scripts/requirements/install-programs
      - run: scripts/soak --only ${{ matrix.campaign }} --minutes 20
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.campaign }}
          path: build/soak
