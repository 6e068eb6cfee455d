# SPDX-License-Identifier: Apache-2.0
# packaging/packages.py fills in the words between @ signs, and has laid the files out already.
Name: farmd
Version: @VERSION@
Release: 1
Summary: @SUMMARY@
License: Apache-2.0 AND (BSD-2-Clause OR GPL-2.0-only) AND MIT AND MIT-0 AND BSD-3-Clause AND ISC AND PSF-2.0 AND MPL-2.0
AutoReqProv: no
# RHEL 9's python3 is 3.9.
Requires: ((python3 >= @OLDEST_PYTHON@ with python3 < @TOO_NEW_PYTHON@) or python3.12)
Requires: libc.so.6(GLIBC_@GLIBC@)(64bit), libgcc_s.so.1()(64bit), libbpf.so.1()(64bit), libxxhash.so.0()(64bit)
Requires: libssl.so.3()(64bit), libcrypto.so.3()(64bit)
Requires: systemd, iproute, nftables, util-linux, findutils, gawk, grep, sed, bash
Recommends: bash-completion, dbus-tools, iproute-tc
Suggests: python3-bcc, e2fsprogs, syncthing

%global __os_install_post %{nil}
%global _build_id_links none
# farmd/control/install/rpm.py packs an installed farmd in the same way, to go back to it.
%global _binary_payload w6.gzdio

%description
@DESCRIPTION@

%install
cp -al @TREE@/usr %{buildroot}/

%files
%defattr(-,root,root,-)
@FILES@

%pre
@FUNCTIONS@
refuse_old_release
drop_wheel

%post
@FUNCTIONS@
if [ "$1" = 1 ]; then systemctl --quiet enable $enabled || true; fi

# Not in the section above: until now the files of the old version were there, too.
%posttrans
@FUNCTIONS@
choose_python @PYTHONS@
configure
restart

%triggerpostun -- python3
@FUNCTIONS@
if [ "$2" != 0 ]; then
    choose_python @PYTHONS@
    follow_python
fi

%preun
@FUNCTIONS@
if [ "$1" = 0 ]; then
    before_removal
    systemctl --quiet disable $enabled || true
fi

%postun
@FUNCTIONS@
if [ "$1" = 0 ]; then after_removal; fi
