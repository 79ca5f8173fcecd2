# Builds a tagged release on Buildroot, boots it and publishes it. See docs/releases.md.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

concurrency: release

jobs:
  build:
    runs-on: ubuntu-24.04
    container:
      # Debian 12, whose compiler must build the UEFI drivers for guests.
      image: rust:1.95.0-bookworm
      options: --privileged --init --shm-size 4g
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/local/.ghcup:/unused/ghcup
        - /usr/share/dotnet:/unused/dotnet
        - /usr/share/swift:/unused/swift
    timeout-minutes: 300
    environment: release
    # Artifacts of earlier attempts can remain, and Pages refuses two with the same name.
    outputs:
      attempt: ${{ github.run_attempt }}
    env:
      BUILDROOT: /opt/buildroot
      # Some of Buildroot's packages otherwise refuse to be configured by root.
      FORCE_UNSAFE_CONFIGURE: 1
      LQX_ACCEL: kvm
      # With this variable, a build fails without keys instead of creating them.
      LQX_KEYS: /root/signing-keys
      CARGO_INCREMENTAL: 0
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - name: Check that the tag names the version
        run: test "$GITHUB_REF_NAME" = "v$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)"
      - name: Unpack the signing keys
        env:
          LQX_SIGNING_KEYS: ${{ secrets.LQX_SIGNING_KEYS }}
        run: .ci/signing-keys
      - uses: ./.github/actions/prepare
      - name: Get Buildroot
        run: git clone --depth 1 --branch 2026.08 https://gitlab.com/buildroot.org/buildroot.git "$BUILDROOT"
      # One command builds the images once, so the ISO that boots is the one that was packed.
      - name: Build the release, install it and boot a guest
        run: make deps release run HEADLESS=1
      - run: make sources
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: release-${{ github.run_attempt }}
          path: dist/release/
          compression-level: 0
          if-no-files-found: error
          retention-days: 7
      - uses: actions/upload-pages-artifact@fc324d3547104276b827a68afc52ff2a11cc49c9 # v5
        with:
          name: manual-${{ github.run_attempt }}
          path: dashboard/dist/manual/
          retention-days: 30

  # Only jobs that run none of the repository's code may publish.
  files:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: release-${{ needs.build.outputs.attempt }}
      - run: sha256sum --check ./*.sha256
      - name: Publish the files
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
          TREE: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}
        run: >-
          gh release create "$GITHUB_REF_NAME" ./* --verify-tag --title "limiquantix ${GITHUB_REF_NAME#v}"
          --notes "See [what is new]($TREE/CHANGELOG.md), [how to install]($TREE/docs/install.md),
          [how to update]($TREE/docs/operating/updates.md) and [the limits]($TREE/docs/limits.md)."

  manual:
    needs: [build, files]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      id-token: write
      pages: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - id: deploy
        uses: actions/deploy-pages@cd2ce8fcbc39b97be8ca5fce6e763baed58fa128 # v5.0.0
        with:
          artifact_name: manual-${{ needs.build.outputs.attempt }}
