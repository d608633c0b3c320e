# shellcheck shell=bash
# Reads what a binary of any architecture needs. The scripts beside this file source it.

# Prints x86_64 or aarch64.
architecture_of() {
    case $(LC_ALL=C readelf --file-header "$1") in
    *Machine:*X86-64*) echo x86_64 ;;
    *Machine:*AArch64*) echo aarch64 ;;
    *)
        echo "$1 is not a program for x86-64 or aarch64" >&2
        return 1
        ;;
    esac
}

# Prints the shared libraries that the binaries need, one per line.
libraries_of() {
    LC_ALL=C readelf --dynamic "$@" | sed -n 's/.*(NEEDED).*\[\(.*\)\]$/\1/p' | sort --unique
}

# Prints the versions of glibc that the binaries need, in ascending order. Features such as ABI_DT_RELR come last.
glibc_versions_of() {
    LC_ALL=C readelf --version-info --wide "$@" | sed -n 's/.* Name: GLIBC_\([^ ]*\) .*/\1/p' | sort --unique --version-sort
}
