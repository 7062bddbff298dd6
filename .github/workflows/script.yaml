# Runs one of the scripts in .ci, with a build cache.
name: Script

on:
  workflow_call:
    inputs:
      name: {type: string, required: true, description: The name of the job's cache and logs.}
      command: {type: string, required: true}
      cached: {type: boolean, default: true}

permissions:
  contents: read

jobs:
  script:
    name: ${{ inputs.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      # The scripts install Debian's packages as root. The tests need io_uring and namespaces.
      image: rust:1-bookworm
      options: --privileged --init --shm-size 4g --ulimit memlock=-1
      volumes: ["/usr/local/lib/android:/unused/android", "/usr/share/dotnet:/unused/dotnet"]
    steps:
      - name: Free disk space for the build
        run: find /unused -mindepth 2 -delete
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: mamba-org/setup-micromamba@v2
        with: {init-shell: none}
      # Debian's own versions of these are too old.
      - uses: actions/setup-python@v6
        with: {python-version-file: .python-version}
      - uses: actions/setup-go@v6
        with: {go-version: "1.27", cache: false}
      - uses: actions/setup-java@v5
        with: {distribution: temurin, java-version: "25"}
      - uses: actions/setup-node@v5
        with: {node-version: "26"}
      - id: toolchain
        run: echo "version=$(rustc --version | cut -d' ' -f2)" >>"$GITHUB_OUTPUT"
      # The cache is saved once for each lock file, because the third-party crates are what it can reuse.
      - if: inputs.cached
        uses: actions/cache@v4
        with:
          path: |
            /usr/local/cargo/registry
            ~/.cache/tailwater/workspace
            ~/.cache/tailwater/cargo-*
            ~/.cache/tailwater-clients
          key: ${{ inputs.name }}-${{ steps.toolchain.outputs.version }}-${{ hashFiles('Cargo.lock') }}
          restore-keys: ${{ inputs.name }}-${{ steps.toolchain.outputs.version }}-
      - run: ${{ inputs.command }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ inputs.name }}
          path: ~/.cache/tailwater/ci-logs
