# Publishes the image of a release, for amd64 and arm64, when its tag is pushed: see docs/internals/releasing.md.
name: image
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
  packages: write
jobs:
  test:
    uses: ./.github/workflows/test.yml
    permissions:
      contents: read
  deployment:
    uses: ./.github/workflows/deployment.yml
    permissions:
      contents: read
  publish:
    needs: [test, deployment]
    runs-on: ubuntu-latest
    environment: release
    steps:
      - uses: actions/checkout@v7
      - name: The tag has the version's number
        run: test "$GITHUB_REF_NAME" = "v$(python3 -c 'import broker.version as v; print(v.NUMBER)')"
      - run: sudo apt-get update && sudo apt-get install --yes qemu-user-static
      - run: podman login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
        env:
          TOKEN: ${{ github.token }}
      - run: make image PUSH=yes IMAGE="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}"
