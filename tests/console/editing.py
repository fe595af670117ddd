"""Edits a key in the console."""

from __future__ import annotations

from playwright.sync_api import Page


def edit(page: Page, text: str) -> None:
    """Replaces the value, and confirms the diff."""
    page.get_by_role("textbox", name="Value").fill(text)
    save(page)


def save(page: Page) -> None:
    page.get_by_role("button", name="Save…").click()
    page.get_by_role("dialog").get_by_role("button", name="Save", exact=True).click()
