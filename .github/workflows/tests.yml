# Runs CI's steps and the release tier: every night, and for a tag before its artifacts are built.
name: tests

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  release-tier:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The tests need Debian, and root with all capabilities. The image has the `rust-version` of Cargo.toml.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --volume /lib/modules:/lib/modules:ro
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none

      - name: Run the tests
        env:
          CARGO_INCREMENTAL: "0"
          HEDDLE_SKIP_NOTHING: "1"
        run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
          tests/run --release

      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: target/checks/*.log
