"""Tests of the ready-made packages in the directory SHOAL_TEST_DIST. `./check release` builds them and runs these."""

import os

import pytest


@pytest.fixture(autouse=True)
def needs_packages():
    if "SHOAL_TEST_DIST" not in os.environ:
        pytest.skip("NOT RUN: the ready-made packages: ./check release builds and tests them")
