# Builds a tag's artifacts, and attaches them to a draft release.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yaml

  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    # This determines the oldest glibc that the packages support, and the libraries of the image.
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: mamba-org/setup-micromamba@v2
        with: {init-shell: none}
      - uses: actions/setup-python@v6
        with: {python-version-file: .python-version}
      - name: Let the build read the commit and its time
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: packaging/build
      - run: packaging/release "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: assets-${{ matrix.runner }}
          path: target/release-assets
          if-no-files-found: error

  draft:
    needs: [ci, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: assets-*
          merge-multiple: true
      - run: sha256sum --check ./*.sha256
      - run: gh release create "$GITHUB_REF_NAME" ./* --draft --verify-tag --notes 'See CHANGELOG.md.'
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
