name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  suite:
    uses: ./.github/workflows/suite.yml

  release:
    needs: suite
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .ci/release
      - run: .ci/draft "$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}
