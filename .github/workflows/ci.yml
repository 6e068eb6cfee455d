# SPDX-License-Identifier: Apache-2.0
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The package must be built on Debian 12, whose glibc is the oldest that the tests' servers have.
    # Labs need BPF, namespaces, control groups and new loop devices.
    container:
      image: debian:12
      options: --privileged --init --cgroupns=host --volume /dev:/dev --volume /tmp --volume /var/tmp
    steps:
      - name: Install git
        run: |
          apt-get -q update
          apt-get -qy install --no-install-recommends ca-certificates git
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # Earlier releases are built from their commits.
          persist-credentials: false
      - run: .ci/run
