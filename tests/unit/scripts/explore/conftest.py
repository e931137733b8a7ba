from tests.support.explorer import in_own_process

__all__ = ["in_own_process"]
