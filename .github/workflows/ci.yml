name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: debian:12
      # The tests create namespaces, rely on PID 1 to reap orphans, and keep their files in /dev/shm.
      options: --privileged --init --tmpfs /dev/shm:exec,size=6g
    steps:
      - name: Install git
        run: |
          apt-get update -qq
          apt-get install -qq -y --no-install-recommends ca-certificates git
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the bytecode budget compares against an earlier commit
          persist-credentials: false
      - run: .ci/run
