name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Both processors are built on x86-64. The tests boot ARM64 under QEMU.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      image: debian:12
      options: --privileged --init --cgroupns=host
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends bzip2 ca-certificates curl git python3
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the test of the upgrade builds the previous release
      - uses: ./.github/actions/python
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: ./check release
        env:
          CI: "" # in CI a test that cannot run fails, and the kubelet's needs cgroups of version 1
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist

  arm64:
    needs: build
    runs-on: ubuntu-24.04-arm
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: dist
      - run: sudo apt-get update && sudo apt-get install -y ./dist/shoalfs_*_arm64.deb
      - run: sudo tests/package/job /usr/lib/shoalfs/package /var/tmp/job

  publish:
    needs: [build, arm64]
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: dist
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --title "$GITHUB_REF_NAME" dist/*
        env:
          GH_TOKEN: ${{ github.token }}
