# Builds the binaries, the SDK packages and the image of a tag such as v0.1.0. CONTRIBUTING.md describes a release.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    outputs:
      image: ${{ steps.image.outputs.image }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check the tag against the crates and the changelog
        run: |
          versions=$(cargo metadata --no-deps --format-version 1 | jq -r '[.packages[].version] | unique | join(", ")')
          if [ "v$versions" != "$GITHUB_REF_NAME" ]; then
            echo "::error::the tag is $GITHUB_REF_NAME, but the crates have the version $versions"
            exit 1
          fi
          if ! grep -qxF "## $versions" broker/docs/CHANGELOG.md; then
            echo "::error::broker/docs/CHANGELOG.md has no heading '## $versions'"
            exit 1
          fi
      - name: Name the image
        id: image
        run: echo "image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}" >> "$GITHUB_OUTPUT"

  ci:
    needs: version
    uses: ./.github/workflows/ci.yml

  binary:
    needs: version
    strategy:
      matrix:
        include:
          - { arch: x86_64, runner: ubuntu-24.04 }
          - { arch: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install Rust
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --target wasm32-unknown-unknown
          rustup default "$version"
      - name: Build
        run: cargo install --locked --path broker/cli --root "$RUNNER_TEMP/installed"
      - name: Build the publishable crates from their archives
        run: cargo package --locked --package=logmill-{model,wire,client,module,build}
      - name: Run the demo outside of the checkout
        working-directory: ${{ runner.temp }}
        run: installed/bin/logmill demo
      - name: Archive
        env:
          NAME: logmill-${{ github.ref_name }}-${{ matrix.arch }}-unknown-linux-gnu
        run: |
          mkdir "$NAME"
          cp -r "$RUNNER_TEMP/installed/bin/logmill" LICENSE README.md broker/deploy "$NAME"
          tar -czf "$NAME.tar.gz" "$NAME"
      - name: Build the wheels and npm packages
        run: |
          pipx install "$(grep '^maturin==' tests/tools/requirements.txt)"
          sdk/package clients .
          sdk/package binary . "$RUNNER_TEMP/installed/bin/logmill"
      - uses: actions/upload-artifact@v4
        with:
          name: binary-${{ matrix.arch }}
          path: |
            logmill-*.tar.gz
            logmill*.whl
            logmill*.tgz
          if-no-files-found: error

  image:
    needs: [version, ci]
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    permissions:
      contents: read
      packages: write
    env:
      IMAGE: ${{ needs.version.outputs.image }}-${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build
        run: |
          docker build -f broker/deploy/Dockerfile -t "$IMAGE" \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
          docker run --rm "$IMAGE" --version
      - name: Push
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          docker push "$IMAGE"

  release:
    needs: [version, ci, binary, image]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_REPO: ${{ github.repository }}
      GH_TOKEN: ${{ github.token }}
      IMAGE: ${{ needs.version.outputs.image }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: binary-*
          merge-multiple: true
      - uses: actions/download-artifact@v4
        with:
          name: sdks
      - name: Tag one image for both architectures
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          docker buildx imagetools create --tag "$IMAGE" "$IMAGE-amd64" "$IMAGE-arm64"
      - name: Draft the release
        run: |
          sha256sum logmill-*.tar.gz logmill*.whl logmill*.tgz > SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Logmill ${GITHUB_REF_NAME#v}" \
            --notes "Image: \`$IMAGE\`" logmill-*.tar.gz logmill*.whl logmill*.tgz SHA256SUMS
