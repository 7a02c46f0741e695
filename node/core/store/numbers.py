"""Arrays for code shared by both cores."""


class NumberArray:
    """Zero-initialized memory, viewed as 64-bit numbers or unsigned 32-bit words."""

    def __init__(self, size_bytes: int) -> None:
        memory = memoryview(bytearray(size_bytes))
        self.floats = memory.cast("d")
        self.integers = memory.cast("q")
        self.uint32s = memory.cast("I")
