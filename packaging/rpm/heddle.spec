# packaging/pack prepares the files, their list and the description, and defines the macros heddle_*.

# RHEL 8 can read these formats.
%global _binary_payload w2.xzdio
%global _binary_filedigest_algorithm 8
# The programs are stripped and the manuals are compressed already.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
# The same files give the same package.
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

Name: heddle
Version: %{heddle_version}
Release: 1
Summary: %{heddle_summary}
License: MIT OR Apache-2.0
Requires(post): /usr/sbin/groupadd
Requires(postun): coreutils findutils
Recommends: nftables
%ifarch x86_64
Recommends: intel-ipsec-mb
%endif

%description
%include %{_topdir}/description

%install
cp -a %{heddle_root}/. %{buildroot}

%files -f %{_topdir}/files

# A script's argument is the number of versions that are installed after its step.
%post
%include %{heddle_hooks}

if [ "$1" = 1 ] && command -v systemctl >/dev/null; then
    systemctl --quiet enable heddle.service || true
fi
after_installation systemctl

%preun
%include %{heddle_hooks}

if [ "$1" = 0 ]; then
    before_removal systemctl
    if command -v systemctl >/dev/null; then
        systemctl --quiet disable heddle-docker.socket heddle.service || true
    fi
fi

%postun
%include %{heddle_hooks}

if [ "$1" = 0 ]; then
    after_removal
    # rpm has no purge, so `HEDDLE_PURGE=1 dnf remove heddle` asks for one.
    if [ "${HEDDLE_PURGE:-}" = 1 ]; then
        purge
        rm -f /etc/heddle/heddle.toml.rpmsave /etc/heddle/heddle.toml.rpmnew
    fi
    rmdir /etc/heddle 2>/dev/null || true
fi
