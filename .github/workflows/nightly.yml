# SPDX-License-Identifier: Apache-2.0
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}

jobs:
  # The packages bring these libraries with them, so no distribution watches them.
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    strategy:
      fail-fast: false
      matrix:
        lock: [requirements, development]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: pipx run pip-audit==2.10.1 --strict --disable-pip --require-hashes -r packaging/${{ matrix.lock }}.lock

  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6, 7, 8]
    # As in ci.yml.
    container:
      image: debian:12
      options: --privileged --init --cgroupns=host --volume /dev:/dev --volume /tmp --volume /var/tmp
    steps:
      - name: Install git and make
        run: |
          apt-get -q update
          apt-get -qy install --no-install-recommends ca-certificates git make
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # Earlier releases are built from their commits.
          persist-credentials: false
      - run: make test-long WHOLE=1 SHARD=${{ matrix.shard }}/${{ strategy.job-total }}
        timeout-minutes: 320 # Leaves time to keep the logs.
      - name: Keep the logs and durations
        if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v4
        with:
          name: long-${{ matrix.shard }}
          path: .build/long
          include-hidden-files: true
          overwrite: true
          retention-days: 14
