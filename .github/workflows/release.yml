name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  suite:
    uses: ./.github/workflows/suite.yml

  release:
    needs: suite
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          # The headline figures need a build of the previous release.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/rust
        with:
          # Nothing from an earlier run gets into a release.
          cache: "false"
      - run: .ci/release
        env:
          # The repository's variable, or else its owner.
          MAINTAINER: ${{ vars.MAINTAINER || format('{0} <{0}@users.noreply.github.com>', github.repository_owner) }}
      - run: .ci/draft "$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}
