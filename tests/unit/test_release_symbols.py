"""The build of the packages refuses a library that the oldest supported system could not load."""

from release.elf import too_new


def test_versions_of_all_system_libraries_are_checked():
    fitting = [
        "GLIBC_2.2.5",
        "GLIBC_2.28",
        "GLIBC_PRIVATE",
        "GLIBCXX_3.4",
        "GLIBCXX_3.4.9",
        "CXXABI_1.3.11",
        "GCC_4.2.0",
    ]
    newer = ["GLIBC_2.34", "GLIBCXX_3.4.30", "CXXABI_1.3.15", "GCC_12.0.0"]
    assert too_new("".join(f"  0x0010:   Name: {name}  Flags: none\n" for name in fitting + newer)) == newer
