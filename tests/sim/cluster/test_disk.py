"""The simulated disk loses only what a real one may lose in a power failure."""

from random import Random

from clustrio.tools.dev.sim.cluster.system.disk import Directory, Disk, Inode


def contents_after_power_failure(*, syncs_file: bool, syncs_directory: bool) -> set[bytes | None]:
    """Return the possible contents of a new file after a power failure, with None for a lost
    file.
    """
    found: set[bytes | None] = set()
    for seed in range(100):
        disk = Disk(Random(seed))
        inode = Inode()
        disk.link("file", inode)
        disk.write(inode, 0, b"ab")
        if syncs_file:
            disk.sync(inode)
        if syncs_directory:
            disk.sync(disk.lookup_or_raise("."))
        disk.lose_power()
        data = disk.files.get("/data/file")
        found.add(None if data is None else bytes(data))
    return found


def test_simulated_file_needs_file_and_directory_fsync_to_survive_power_loss() -> None:
    assert contents_after_power_failure(syncs_file=True, syncs_directory=True) == {b"ab"}
    assert contents_after_power_failure(syncs_file=True, syncs_directory=False) == {b"ab", None}
    unsynced = contents_after_power_failure(syncs_file=False, syncs_directory=True)
    assert unsynced == {b"", b"a", b"ab", b"\0", b"a\0", b"\0\0"}


def test_simulated_power_failure_can_keep_later_changes_without_earlier_ones() -> None:
    outcomes = set()
    for seed in range(200):
        disk = Disk(Random(seed))
        inode = Inode()
        disk.link("file", inode)
        disk.sync(disk.lookup_or_raise("."))
        disk.write(inode, 0, b"x" * 1024)
        for name in "earlier", "later":
            disk.link(name, Inode())
        disk.lose_power()
        outcomes |= {bytes(inode.data), tuple(disk.list_directory("."))}
    assert outcomes >= {bytes(512) + b"x" * 512, ("file", "later")}


def test_simulated_rename_survives_power_loss_after_target_directory_fsync() -> None:
    for seed in range(50):
        disk = Disk(Random(seed))
        disk.link("file", Inode())
        disk.link("old", Directory())
        disk.sync(disk.lookup_or_raise("."))
        disk.rename("file", "old/file")
        disk.sync(disk.lookup_or_raise("old"))
        disk.lose_power()
        assert list(disk.files) == ["/data/old/file"]
