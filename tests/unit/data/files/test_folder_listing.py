"""Which files of a folder are read: each real one once, whatever links there are."""

import os
from pathlib import Path

import pytest

from elastic_train.data.files.folder_listing import list_folder, size_text, with_samples
from tests.support.data_files import write_named_files


def names(folder: Path) -> list[str]:
    return [file.name for file in list_folder(folder)]


def test_a_linked_folder_counts_under_its_own_name(tmp_path: Path) -> None:
    write_named_files(tmp_path, "2026/a.txt", "2026/b.txt")
    (tmp_path / "latest").symlink_to("2026")
    (tmp_path / "2000-first").symlink_to("2026/a.txt")
    (tmp_path / "0.txt").symlink_to("2026/b.txt")

    assert names(tmp_path) == ["2026/a.txt", "2026/b.txt"]


def test_cyclic_links_list_each_file_once(tmp_path: Path) -> None:
    write_named_files(tmp_path, "data/a.txt", "data/b/c.txt", "other/d.txt")
    for number, target in enumerate([".", "..", "b", "../data", "b/.."]):
        (tmp_path / "data" / f"link{number}").symlink_to(target)

    assert names(tmp_path / "data") == ["a.txt", "b/c.txt", "link1/other/d.txt"]


def test_links_that_lead_elsewhere_are_followed_once_in_the_order_of_the_names(tmp_path: Path) -> None:
    write_named_files(tmp_path, "store/x", "store/y", "data/b.txt")
    for name, target in [("a.txt", "../store/x"), ("c.txt", "../store/y"), ("d.txt", "../store/x")]:
        (tmp_path / "data" / name).symlink_to(target)

    assert names(tmp_path / "data") == ["a.txt", "b.txt", "c.txt"]


def test_two_names_of_one_file_count_once(tmp_path: Path) -> None:
    write_named_files(tmp_path, "a.txt")
    os.link(tmp_path / "a.txt", tmp_path / "b.txt")

    assert names(tmp_path) == ["a.txt"]


def test_a_broken_link_to_a_document_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "a.txt").symlink_to("gone.txt")

    with pytest.raises(FileNotFoundError, match=r"a\.txt"):
        names(tmp_path)


def test_a_linked_file_is_listed_even_if_its_other_name_is_ignored(tmp_path: Path) -> None:
    write_named_files(tmp_path, "a.bin", "README", "_SUCCESS", ".hidden")
    (tmp_path / "b.txt").symlink_to("a.bin")
    (tmp_path / "c.png").symlink_to("gone.png")
    write_named_files(tmp_path, "GPL-3", "blob")
    (tmp_path / "GPL").symlink_to("GPL-3")
    (tmp_path / "train.bin").symlink_to("blob")

    assert names(tmp_path) == ["GPL-3", "b.txt", "train.bin"]


@pytest.mark.parametrize("offset", [0, 50_000, 99_999])
def test_a_sample_shows_a_change_of_the_same_size(tmp_path: Path, offset: int) -> None:
    content = bytearray(100_000)
    (tmp_path / "a.txt").write_bytes(content)
    (before,) = with_samples(tmp_path, list_folder(tmp_path))
    (again,) = with_samples(tmp_path, [before])
    content[offset] ^= 1
    (tmp_path / "a.txt").write_bytes(content)
    (after,) = with_samples(tmp_path, [before])

    assert before.is_like(again)
    assert not before.is_like(after)


def test_sizes_are_written_in_decimal_units() -> None:
    assert [size_text(size) for size in (0, 999, 1200, 3_400_000_000, 5 * 10**15)] == [
        "0 B", "999 B", "1.2 kB", "3.4 GB", "5000.0 TB",
    ]  # fmt: skip
