name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    strategy:
      fail-fast: false
      matrix:
        # The groups of .ci/nightly. All of its checks together would exceed the time limit of a job.
        group: [builds, simulations, service-suites, cluster-suites, packaging]
    uses: ./.github/workflows/script.yaml
    with:
      name: ${{ matrix.group }}
      command: .ci/nightly ${{ matrix.group }}
      # These builds would push those of pull requests out of the repository's cache.
      cached: false
