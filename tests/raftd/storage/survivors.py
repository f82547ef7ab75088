"""Arguments for ``SimulatedDisk.power_off`` that choose which unsynced changes survive."""


def even_sectors(sector: int) -> bool:
    return sector % 2 == 0


def no_directory_changes(count: int) -> int:
    return 0


def half_of_directory_changes(count: int) -> int:
    return count // 2


def all_directory_changes(count: int) -> int:
    return count
