from tests.contract.conftest import level

__all__ = ["level"]
