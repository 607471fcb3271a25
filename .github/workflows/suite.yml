name: Full suite

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  suite:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          # The tests build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/rust
      - run: .ci/as-root tests/run

  sequences:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/rust
      - run: |
          program="$(packaging/build)"
          released="$(tests/scripts/released-program --optimised)"
          .ci/as-root tests/scripts/install
          .ci/as-root tests/scripts/sequences "$program" "$released"
        env:
          # Each night tries other sequences. A tag gets the default ones, which can be run before it is pushed.
          SEQUENCES_SEED: ${{ github.event_name == 'push' && 1 || github.run_id }}

  machine:
    # It boots an emulated machine, which is too slow and too uncertain to hold up a release.
    if: github.event_name != 'push'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/rust
      - run: |
          program="$(packaging/build)"
          .ci/as-root tests/scripts/install gate
          .ci/as-root apt-get update -q
          .ci/as-root apt-get install -q -y --no-install-recommends debian-archive-keyring qemu-system-x86
          .ci/as-root env SIDECAR_BIN="$program" tests/scripts/platforms machine
