"""Tests of the test suite itself: failures fail the build, and timed tests are marked."""
