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
      - uses: actions/checkout@v5
        with:
          # The tests build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" tests/run

  sequences:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" tests/scripts/install
      - run: |
          program="$(packaging/build)"
          released="$(tests/scripts/released-program --optimised)"
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" tests/scripts/sequences "$program" "$released"
        env:
          # Each run tries other sequences. A finding prints the command that replays it.
          SEQUENCES_SEED: ${{ github.run_id }}
