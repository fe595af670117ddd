"""Tests of the tools that other tests and the campaigns rely on."""
