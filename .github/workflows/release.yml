# Publishes a release when its tag is pushed: see docs/internals/releasing.md.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  test:
    uses: ./.github/workflows/test.yml
  deployment:
    uses: ./.github/workflows/deployment.yml
  build:
    needs: [test, deployment]
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - name: The tag has the version's number
        run: test "$GITHUB_REF_NAME" = "v$(python -c 'import broker.version as v; print(v.NUMBER)')"
      - run: make release HOME_PAGE="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist/
          if-no-files-found: error
  publish:
    needs: build
    runs-on: ubuntu-latest
    environment: release
    permissions:
      id-token: write # the package index trusts this workflow: there is no password
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist/
      - uses: pypa/gh-action-pypi-publish@release/v1
