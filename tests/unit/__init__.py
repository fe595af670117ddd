"""Tests of one part each. The folders mirror the packages; fixtures that several of them share are here."""
