name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  run:
    uses: ./.github/workflows/script.yaml
    with: {name: run, command: .ci/run}

  full:
    uses: ./.github/workflows/script.yaml
    with: {name: full, command: .ci/full}
