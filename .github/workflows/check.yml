name: check

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        command: [./check, ./check rest, ./demo]
    # The tests know Debian 12's packages. They mount filesystems, and make loop devices, cgroups and networks.
    container:
      image: debian:12
      options: --privileged --init --cgroupns=host
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends bzip2 ca-certificates curl git python3
      - uses: actions/checkout@v4
      - uses: ./.github/actions/python
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: ${{ matrix.command }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ strategy.job-index }}
          path: |
            .shoal/runs
            .shoal/demo/steps.log
            .shoal/demo/state/log
          include-hidden-files: true
