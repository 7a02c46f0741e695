"""Arrays for code that is written once for both cores."""


class Numbers:
    """Memory that begins with zeros, seen as numbers of 64 bits or as unsigned words of 32."""

    def __init__(self, size_bytes: int) -> None:
        memory = memoryview(bytearray(size_bytes))
        self.floats, self.integers = memory.cast("d"), memory.cast("q")
        self.words = memory.cast("I")
